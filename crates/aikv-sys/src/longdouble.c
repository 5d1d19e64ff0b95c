/* long double arithmetic for longdouble.rs. Values are passed by pointer because Rust has no matching type. */
#include <errno.h>
#include <math.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>

_Static_assert(sizeof(long double) <= 16 && _Alignof(long double) <= 16, "LongDouble has 16 bytes");

/* Returns 1 if the entire text is a number other than NaN that neither overflows nor underflows to zero. */
int aikv_ld_parse(const char *text, size_t length, long double *out) {
    char *end;
    errno = 0;
    *out = strtold(text, &end);
    if ((size_t)(end - text) != length || isnan(*out)) return 0;
    return !(errno == ERANGE && (isinf(*out) || *out == 0));
}

void aikv_ld_from_int(int64_t value, long double *out) { *out = value; }

void aikv_ld_from_double(double value, long double *out) { *out = value; }

/* Rounds toward zero. Returns 0 if the value is NaN or out of range. */
int aikv_ld_to_int(const long double *value, int64_t *out) {
    if (!(*value >= INT64_MIN && *value <= INT64_MAX)) return 0;
    *out = (int64_t)*value;
    return 1;
}

void aikv_ld_add(const long double *left, const long double *right, long double *out) {
    *out = *left + *right;
}

void aikv_ld_subtract(const long double *left, const long double *right, long double *out) {
    *out = *left - *right;
}

int aikv_ld_is_less(const long double *left, const long double *right) { return *left < *right; }

int aikv_ld_is_finite(const long double *value) { return isfinite(*value) != 0; }

/* Returns the length of the formatted text, excluding the terminating NUL. */
int aikv_ld_print(const long double *value, char *out, size_t capacity) {
    return snprintf(out, capacity, "%.17Lf", *value);
}

/* Like aikv_ld_print, with 17 significant digits. */
int aikv_ld_print_general(const long double *value, char *out, size_t capacity) {
    return snprintf(out, capacity, isnan(*value) ? "nan" : "%.17Lg", *value);
}

/* Returns a positive shift such that the magnitude is exactly mantissa / 2^shift, or 0 if it finds none. */
uint32_t aikv_ld_split(const long double *value, uint64_t *mantissa) {
    int exponent;
    if (!(fabsl(*value) < 0x1p63L)) return 0;
    long double scaled = frexpl(fabsl(*value), &exponent) * 0x1p64L;
    *mantissa = (uint64_t)scaled;
    return *mantissa == scaled ? 64 - exponent : 0;
}
