// The linker sends DuckDB's calls of its allocator through these wrappers (--wrap).
// The real functions are weak, because DuckDB has no jemalloc on some processors.

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

void *__real_duckdb_je_malloc(size_t) __attribute__((weak));
void *__real_duckdb_je_realloc(void *, size_t) __attribute__((weak));
void __real_duckdb_je_free(void *) __attribute__((weak));
void *__real__Znwm(size_t) __attribute__((weak));
size_t duckdb_je_malloc_usable_size(void *) __attribute__((weak));

// Allocations below this size always succeed, so that other queries still get their blocks.
static const size_t large = 1 << 20;

static _Atomic size_t used, ceiling = SIZE_MAX;

void millrace_set_ceiling(size_t bytes) { ceiling = bytes; }

static bool fits(size_t size) { return size < large || (size <= ceiling && used <= ceiling - size); }

static size_t size_of(void *p) { return p ? duckdb_je_malloc_usable_size(p) : 0; }

void *__wrap_duckdb_je_malloc(size_t size) {
	void *p = fits(size) ? __real_duckdb_je_malloc(size) : NULL;
	used += size_of(p);
	return p;
}

void *__wrap_duckdb_je_realloc(void *old, size_t size) {
	size_t before = size_of(old);
	void *p = size <= before || fits(size - before) ? __real_duckdb_je_realloc(old, size) : NULL;
	if (p || size == 0) {
		used += size_of(p) - before;
	}
	return p;
}

void __wrap_duckdb_je_free(void *p) {
	used -= size_of(p);
	__real_duckdb_je_free(p);
}

// _Znwm is C++'s operator new. Its memory is not counted, but each allocation must fit.
// An impossible size makes it throw std::bad_alloc.
void *__wrap__Znwm(size_t size) { return __real__Znwm(fits(size) ? size : SIZE_MAX); }
