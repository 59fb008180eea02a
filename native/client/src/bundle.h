/* bundle.h - splits a bundle into its PEM blocks, which the TLS library decodes. Pure. */
#ifndef EDGE_CLIENT_BUNDLE_H
#define EDGE_CLIENT_BUNDLE_H

#include "base.h"

#define BUNDLE_BYTES_MAX (1 << 20)

/* Terminated strings. */
struct bundle {
    const char *certificate, *key, *authority, *revocations;
};

/* Splits the string `text` in place. Returns NULL, or the name of the first missing part. */
const char *edge_bundle_split(char *text, struct bundle *bundle);

#endif
