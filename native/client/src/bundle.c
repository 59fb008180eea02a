#include "bundle.h"

#include <stdio.h>

/* Terminates the next block with this label, and moves *text past it. */
static const char *next_block(char **text, const char *label)
{
    char marker[32];
    snprintf(marker, sizeof marker, "-----BEGIN %s-----", label);
    char *begin = strstr(*text, marker);
    snprintf(marker, sizeof marker, "-----END %s-----", label);
    char *end = begin ? strstr(begin, marker) : NULL;
    if (!end) {
        return NULL;
    }
    end += strlen(marker);
    *text = *end ? end + 1 : end;
    *end = 0;
    return begin;
}

const char *edge_bundle_split(char *text, struct bundle *bundle)
{
    bundle->certificate = next_block(&text, "CERTIFICATE");
    bundle->key = next_block(&text, "PRIVATE KEY");
    bundle->authority = next_block(&text, "CERTIFICATE");
    bundle->revocations = next_block(&text, "X509 CRL");
    return !bundle->certificate   ? "certificate"
           : !bundle->key         ? "key"
           : !bundle->authority   ? "CA certificate"
           : !bundle->revocations ? "revocation list"
                                  : NULL;
}
