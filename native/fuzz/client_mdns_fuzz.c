/* For any packet from the LAN: parsing ends, and yields a bounded number of usable ports. */
#include "../client/src/mdns.h"

#include <stdlib.h>

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct mdns_response response = edge_mdns_parse(data, size, 1, "0123456789abcdef");
    for (uint32_t i = 0; i < response.count; i++) {
        if (i >= MDNS_NODES_MAX || response.nodes[i].port == 0) {
            abort();
        }
    }
    return 0;
}
