package native

// #if defined(__linux__) && defined(__GLIBC__)
// #include <malloc.h>
// static void millrace_return_memory(int bytes) { mallopt(M_MMAP_THRESHOLD, bytes); }
// #else
// static void millrace_return_memory(int bytes) { (void)bytes; }
// #endif
import "C"

// mmapThresholdBytes is glibc's mmap threshold in bytes: a C allocation of at least this size gets its own memory
// pages. DuckDB's memory blocks are above this threshold.
const mmapThresholdBytes = 128 << 10

// ConfigureMallocToFreePages configures glibc to return memory to the operating system as soon as DuckDB frees a block.
// By default, glibc keeps freed blocks in fragmented heaps. A sort that spills to disk then uses twice as much memory
// as DuckDB accounts for. The setting applies to all C code in the process.
func (driver) ConfigureMallocToFreePages() { C.millrace_return_memory(mmapThresholdBytes) }
