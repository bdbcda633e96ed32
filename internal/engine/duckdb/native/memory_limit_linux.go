package native

// #cgo LDFLAGS: -Wl,--wrap=duckdb_je_malloc -Wl,--wrap=duckdb_je_realloc -Wl,--wrap=duckdb_je_free -Wl,--wrap=_Znwm
// #include <stddef.h>
// void millrace_set_ceiling(size_t bytes);
import "C"

// minProcessMemoryBytes is the lowest memory limit that SetProcessMemoryLimit applies, in bytes. It leaves room for the
// buffers of file readers even if the requested limit is very small.
const minProcessMemoryBytes = 512 << 20

// SetProcessMemoryLimit limits the memory of all instances in this process together, in bytes. A query
// that exceeds it fails with KindMemory. Options.MemoryBytes alone is not enough: DuckDB
// doesn't count the strings and lists that a query computes.
func (driver) SetProcessMemoryLimit(bytes int64) {
	C.millrace_set_ceiling(C.size_t(max(bytes, minProcessMemoryBytes)))
}
