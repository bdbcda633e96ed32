package embedded

import (
	"io/fs"
	"runtime"
	"testing"
	"testing/fstest"
)

func TestMemoryLimit_WorkerDefaultIsAlwaysValid(t *testing.T) {
	defer func(original fs.FS) { rootFS = original }(rootFS)
	const meminfo, groupLimit = "proc/meminfo", "g/memory.limit_in_bytes"
	for name, c := range map[string]struct {
		file, content string
		wantMiB       int64
		isTotalKnown  bool
	}{
		"no meminfo":          {"proc/other", "", 1024, false},
		"masked meminfo":      {meminfo, "", 1024, false},
		"malformed meminfo":   {meminfo, "MemAvailable: much", 1024, false},
		"no MemAvailable":     {meminfo, "MemTotal: 1024000 kB", 1024, true},
		"unlimited cgroup v1": {groupLimit, "9223372036854771712", 1024, false},
		"limited cgroup":      {groupLimit, "268435456", 179, true},
		"no free memory":      {meminfo, "MemTotal: 1024 kB\nMemAvailable: 0 kB", 64, true},
		"ordinary machine":    {meminfo, "MemTotal: 8388608 kB\nMemAvailable: 4194304 kB", 2867, true},
	} {
		rootFS = fstest.MapFS{
			"proc/self/cgroup":    {Data: []byte("1:memory:/")},
			"proc/self/mountinfo": {Data: []byte("1 1 0:2 / /g rw - cgroup cgroup rw,memory")},
			c.file:                {Data: []byte(c.content)},
		}
		if got := DefaultWorkerMemoryLimit(); got != c.wantMiB<<20 {
			t.Errorf("%s: the limit is %d bytes, want %d MiB", name, got, c.wantMiB)
		}
		if total, known := TotalMemory(); known != c.isTotalKnown {
			t.Errorf("%s: TotalMemory returned %d, %t", name, total, known)
		}
	}
}

func TestAvailableCores_IsCappedAtMaxSlots(t *testing.T) {
	t.Setenv("GOMAXPROCS", "5000")
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(5000))
	if got := AvailableCores(); got != MaxSlots {
		t.Errorf("got %d cores, want %d", got, MaxSlots)
	}
}
