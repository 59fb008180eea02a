/* For any file: the parts of an accepted bundle are terminated, in order, and do not overlap. */
#include "../client/src/bundle.h"

#include <stdlib.h>

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    char *text = calloc(1, size + 1);
    memcpy(text, data, size);
    struct bundle bundle;
    if (edge_bundle_split(text, &bundle) == NULL &&
        (strchr(bundle.certificate, 0) >= bundle.key || strchr(bundle.key, 0) >= bundle.authority ||
         strchr(bundle.authority, 0) >= bundle.revocations ||
         strchr(bundle.revocations, 0) > text + size)) {
        abort();
    }
    free(text);
    return 0;
}
