//go:build cgo

package duckdb

// #if defined(__linux__) && defined(__GLIBC__)
// #include <malloc.h>
// static void millrace_return_memory(int bytes) { mallopt(M_MMAP_THRESHOLD, bytes); }
// #else
// static void millrace_return_memory(int bytes) { (void)bytes; }
// #endif
import "C"

import "sync"

// ownPages is the size in bytes from which a C allocation gets its own pages. DuckDB's blocks are larger.
const ownPages = 128 << 10

// returnMemory makes glibc return each block that DuckDB frees to the system. By default glibc keeps
// such blocks in fragmented heaps, and a sort that spills takes twice the memory that DuckDB counts.
var returnMemory = sync.OnceFunc(func() { C.millrace_return_memory(ownPages) })
