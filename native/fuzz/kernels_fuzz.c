/* Images of any geometry, and whatever a model may output, through each kernel. */
#include "../tests/kernel_cases.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static void (*const cases[])(struct draw *) = {
        image_case, floats_case, yolo_case,  tracker_case, jfif_case,
        patch_case, unpack_case, merge_case, grey_case,    motion_case};
    struct draw d = {.bytes = data, .size = size, .seed = 1};
    cases[below(&d, (int32_t)(sizeof cases / sizeof *cases))](&d);
    return 0;
}
