package embedded

import (
	"math"
	"testing"
	"testing/fstest"
)

func TestCgroupLimits_UseLowestInHierarchy(t *testing.T) {
	const own, mounts = "proc/self/cgroup", "proc/self/mountinfo"
	const unified = "1 1 0:1 / /g rw shared:4 - cgroup2 cgroup2 rw\n"
	for name, c := range map[string]struct {
		memory int64
		cores  int
		files  map[string]string
	}{
		"no cgroups": {math.MaxInt64, math.MaxInt, nil},
		"version 2, in a step of a job": {700, 2, map[string]string{
			own: "0::/job/step\n", mounts: unified,
			"g/job/step/memory.max": "max\n", "g/job/step/memory.current": "5\n", "g/job/step/cpu.max": "max 100000\n",
			"g/job/memory.max": "1000\n", "g/job/memory.current": "400\n", "g/job/cpu.max": "150000 100000\n",
			"g/job/memory.stat": "anon 300\ninactive_file 60\nactive_file 40\n",
		}},
		"version 2, in a container": {800, 1, map[string]string{
			own: "0::/\n", mounts: unified, "g/memory.max": "1000", "g/memory.high": "800", "g/cpu.max": "100 100000",
		}},
		"version 1 beside 2, in a step of a job": {700, 3, map[string]string{
			own:    "3:cpuset:/\n2:memory:/job/step\n1:cpu,cpuacct:/job/step\n0::/\n",
			mounts: unified + "1 1 0:2 / /m rw - cgroup cgroup rw,memory\n1 1 0:3 / /c rw - cgroup cgroup rw,cpu,cpuacct\n",

			"m/job/step/memory.limit_in_bytes": "9223372036854771712", "m/job/memory.limit_in_bytes": "1000",
			"m/job/memory.usage_in_bytes": "400", "m/job/memory.stat": "inactive_file 0\ntotal_inactive_file 100\n",
			"c/job/step/cpu.cfs_quota_us": "-1", "c/job/step/cpu.cfs_period_us": "100",
			"c/job/cpu.cfs_quota_us": "300", "c/job/cpu.cfs_period_us": "100",
		}},
		"version 1, in a container whose pod has the limit": {900, math.MaxInt, map[string]string{
			own: "2:memory:/pod/box\n", mounts: "1 1 0:2 /pod/box /m ro - cgroup cgroup rw,memory\n1 1 0:2 /pod/b /other ro - cgroup cgroup rw,memory\n",
			"m/memory.usage_in_bytes": "100", "m/memory.stat": "hierarchical_memory_limit 1000\n", "other/memory.limit_in_bytes": "1",
		}},
	} {
		root := fstest.MapFS{}
		for path, text := range c.files {
			root[path] = &fstest.MapFile{Data: []byte(text)}
		}
		if memory, cores := cgroupAvailableMemory(root), cgroupCoreLimit(root); memory != c.memory || cores != c.cores {
			t.Errorf("%s: %d bytes and %d cores, want %d and %d", name, memory, cores, c.memory, c.cores)
		}
	}
}
