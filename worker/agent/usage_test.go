package agent

import (
	"os"
	"strings"
	"testing"
	"testing/fstest"
	"time"
)

func TestResourceUsage_IncludesDescendants(t *testing.T) {
	proc := t.TempDir()
	stat := &fstest.MapFile{Data: []byte("1 (a) b) S 0 1 1 0 -1 4194560 9 9 9 9 10 20 30 40 20 0 1 0 77 123456 5 999" + strings.Repeat(" 0", 27) + "\n")}
	if err := os.CopyFS(proc, fstest.MapFS{
		// Process 4 has ended, and process 6 is not a descendant.
		"1/stat": stat, "3/stat": stat, "5/stat": stat, "6/stat": stat,
		"1/task/2/children": {Data: []byte("3 4 ")}, "3/task/3/children": {Data: []byte("5 ")},
	}); err != nil {
		t.Fatal(err)
	}
	if cpu, memory := processTreeUsage(proc, 1); cpu != 3*time.Second || memory != 15*int64(os.Getpagesize()) {
		t.Errorf("%v, %d bytes", cpu, memory)
	}
}
