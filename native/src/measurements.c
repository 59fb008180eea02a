/* measurements.c - finds a measurement by name. It needs no ring, since clients use it too. */
#include <edgesdk/results.h>

#include <string.h>

const edge_value *edge_measurements_find(const edge_measurements *measurements, const char *name)
{
    if (measurements == NULL || name == NULL) {
        return NULL;
    }
    for (uint32_t i = 0; i < measurements->items_count && i < EDGE_MEASUREMENT_ITEMS; i++) {
        if (strncmp(measurements->items[i].name, name, EDGE_MEASUREMENT_TEXT) == 0) {
            return &measurements->items[i];
        }
    }
    return NULL;
}
