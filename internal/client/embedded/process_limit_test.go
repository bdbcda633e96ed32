package embedded

import (
	"strings"
	"testing"
	"testing/fstest"
)

func TestFreeTasks_UsesLowestLimit(t *testing.T) {
	const needed = 500
	for name, c := range map[string]struct {
		uid                    int
		uidMap, nproc, pidsMax string
		free                   int64
		limit                  string
	}{
		"no limits":              {7, "", "unlimited", "max", needed, ""},
		"generous limits":        {7, "", "600", "600", needed, ""},
		"user":                   {7, "", "60", "600", 45, "ulimit -u"},
		"parent cgroup":          {7, "", "600", "100", 70, "pids.max"},
		"both":                   {7, "", "60", "40", 10, "pids.max"},
		"root":                   {0, "0 0 4294967295", "60", "max", needed, ""},
		"root of user namespace": {0, "0 1000 1", "260", "max", 60, "ulimit -u"},
	} {
		root := fstest.MapFS{}
		for path, text := range map[string]string{
			"proc/self/cgroup": "0::/pod/box\n", "proc/self/mountinfo": "1 1 0:1 / /g rw - cgroup2 cgroup2 rw\n",
			"g/pod/box/pids.max": "max\n", "g/pod/pids.max": c.pidsMax, "g/pod/pids.current": "30\n",
			"proc/self/limits": "Max processes " + c.nproc + " unlimited processes\n", "proc/self/uid_map": c.uidMap,
			"proc/loadavg": "0.1 0.2 0.3 1/215 4711\n", "proc/1/status": "Uid: 0 0 0 0\nThreads: 200\n",
			"proc/2/status": "Uid: 7 0 0 0\nThreads: 10\n", "proc/3/status": "Uid: 7 7 7 7\nThreads: 5\n",
		} {
			root[path] = &fstest.MapFile{Data: []byte(text)}
		}
		if free, limit := freeTasks(root, c.uid, needed); free != c.free || !strings.Contains(limit, c.limit) {
			t.Errorf("%s: %d tasks are free under %q, want %d under %q", name, free, limit, c.free, c.limit)
		}
	}
}
