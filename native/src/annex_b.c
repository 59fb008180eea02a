/* annex_b.c - the NAL unit types are those of ITU-T H.264 table 7-1 and H.265 table 7-1. */
#include "annex_b.h"

#include <edgesdk/packets.h>

#include <errno.h>
#include <string.h>

#define START_CODE_BYTES 3
#define H264_SEI 6
#define SEI_RECOVERY_POINT 6
#define FORBIDDEN_BIT 0x80
#define H264_RESERVED_BITS 0x03 /* after the constraint flags */
#define MAX_LONE_PPS_BYTES 32
#define MAX_ID_ZEROS 8 /* an id is at most 255 */
#define KEY_ID_BITS 9

struct type_range {
    uint32_t first;
    uint32_t last;
};

struct syntax {
    uint32_t header_bytes;
    uint32_t type_shift;
    uint32_t type_mask;
    struct type_range slices;
    struct type_range keyframes;
    struct type_range sets; /* the picture parameter set is the last */
};

static const struct syntax h264 = {1, 0, 0x1f, {1, 5}, {5, 5}, {7, 8}};
static const struct syntax h265 = {2, 1, 0x3f, {0, 31}, {16, 21}, {32, 34}};

static int contains(struct type_range range, uint32_t type)
{
    return range.first <= type && type <= range.last;
}

/* Returns the position of the first start code from `from` on, or `bytes`. */
static size_t find_start_code(const unsigned char *data, size_t bytes, size_t from)
{
    for (size_t i = from; i + START_CODE_BYTES <= bytes; i++) {
        if (data[i] == 0 && data[i + 1] == 0 && data[i + 2] == 1) {
            return i;
        }
    }
    return bytes;
}

/* Returns the type of the NAL unit whose start code is at `position`, or 0 at the end. */
static uint32_t type_at(const struct syntax *syntax, const unsigned char *data, size_t bytes,
                        size_t position)
{
    size_t header = position + START_CODE_BYTES;
    return header < bytes ? data[header] >> syntax->type_shift & syntax->type_mask : 0;
}

/* Returns the Exp-Golomb number that `payload` begins with, plus one; 0 if it is too large. */
static uint32_t read_id(const unsigned char *payload, size_t bytes)
{
    uint32_t bits = 1; /* ends the count of zeros */
    for (size_t i = 0; i < 3 && i < bytes; i++) {
        bits |= (uint32_t)payload[i] << (24 - 8 * i);
    }
    int zeros = __builtin_clz(bits);
    return zeros > MAX_ID_ZEROS ? 0 : bits >> (31 - 2 * zeros);
}

/* Returns whether a NAL unit looks like a parameter set. Random bytes must not replace sets that
 * come only once. `bytes` includes the whole header. */
static int is_plausible_set(const struct syntax *syntax, uint32_t type, const unsigned char *nal,
                            size_t bytes, int follows_set)
{
    static const unsigned char h264_profiles[] = {44, 66, 77, 88, 100, 110, 122, 244};
    if (type == syntax->sets.last && !follows_set && bytes > MAX_LONE_PPS_BYTES) {
        return 0;
    }
    if (syntax == &h265) {
        return (nal[0] & 1) == 0 && nal[1] == 1; /* the base layer */
    }
    return type == syntax->sets.last ||
           (bytes > 2 && memchr(h264_profiles, nal[1], sizeof h264_profiles) != NULL &&
            (nal[2] & H264_RESERVED_BITS) == 0);
}

/* Stores a set, unless it is invalid or the table is full. Returns whether it did. */
static int store_set(struct parameter_sets *sets, uint32_t key, const unsigned char *nal,
                     size_t bytes)
{
    while (bytes > 0 && nal[bytes - 1] == 0) { /* these zeros belong to the next start code */
        bytes--;
    }
    if (bytes == 0 || bytes > ANNEX_B_SET_BYTES || (nal[0] & FORBIDDEN_BIT) != 0) {
        return 0;
    }

    uint32_t index = 0;
    while (index < sets->count && sets->set[index].key < key) {
        index++;
    }
    if (index == sets->count || sets->set[index].key != key) {
        if (sets->count == ANNEX_B_SETS) {
            return 0;
        }
        size_t later_bytes = (sets->count - index) * sizeof sets->set[0];
        memmove(sets->set + index + 1, sets->set + index, later_bytes);
        sets->count++;
    }

    sets->set[index].key = key;
    sets->set[index].bytes = (uint32_t)bytes;
    sets->set[index].is_in_unit = 1;
    memcpy(sets->set[index].data, nal, bytes);
    return 1;
}

static int lacks_any(const struct parameter_sets *sets)
{
    for (uint32_t i = 0; i < sets->count; i++) {
        if (!sets->set[i].is_in_unit) {
            return 1;
        }
    }
    return 0;
}

int annex_b_read(uint32_t codec, const unsigned char *data, size_t bytes,
                 struct parameter_sets *sets, struct access_unit *unit)
{
    const struct syntax *syntax = codec == EDGE_CODEC_H264 ? &h264 : &h265;
    *unit = (struct access_unit){0};
    for (uint32_t i = 0; i < sets->count; i++) {
        sets->set[i].is_in_unit = 0;
    }
    if (bytes == 0) { /* an encoder has skipped a frame */
        return 0;
    }

    size_t position = 0;
    while (position < bytes && data[position] == 0) {
        position++;
    }
    if (position < 2 || position == bytes || data[position] != 1) {
        return -EBADMSG;
    }

    for (size_t begin = position + 1; begin + syntax->header_bytes < bytes;) {
        const unsigned char *nal = data + begin;
        uint32_t type = type_at(syntax, data, bytes, begin - START_CODE_BYTES);
        if (contains(syntax->slices, type)) {
            sets->was_last_read = 0;
            unit->has_slice = 1;
            unit->is_keyframe |= contains(syntax->keyframes, type);
            unit->lacks_sets = lacks_any(sets);
            return 0;
        }

        size_t end = find_start_code(data, bytes, begin + syntax->header_bytes);
        const unsigned char *payload = nal + syntax->header_bytes;
        int is_set = contains(syntax->sets, type) &&
                     is_plausible_set(syntax, type, nal, end - begin, sets->was_last_read);
        sets->was_last_read = is_set;
        if (is_set) {
            if (type == syntax->sets.first && type_at(syntax, data, bytes, end) == type + 1) {
                sets->count = 0; /* all sets come again, so forget any damaged ones */
            }
            size_t payload_bytes = end - begin - syntax->header_bytes;
            uint32_t id = type == syntax->sets.last ? read_id(payload, payload_bytes) : 0;
            unit->has_sets |= store_set(sets, type << KEY_ID_BITS | id, nal, end - begin);
        } else if (syntax == &h264 && type == H264_SEI && payload[0] == SEI_RECOVERY_POINT) {
            unit->is_keyframe = 1; /* an open GOP, which may never have another IDR frame */
        }
        begin = end + START_CODE_BYTES;
    }
    return 0;
}
