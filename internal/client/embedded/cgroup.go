package embedded

import (
	"io/fs"
	"math"
	"os"
	"path"
	"runtime"
	"slices"
	"strconv"
	"strings"
)

// In a container or a systemd unit, a cgroup may allow less CPU and memory than the machine has. This file finds those
// limits. A limit on any ancestor of the process's cgroup applies too, so the lowest one counts. Cgroup v1 and v2 name
// their files differently, and the code simply reads both names, because only one of them exists.

// rootFS is the root of the file system.
var rootFS = os.DirFS("/")

// AvailableCores returns how many cores this process can use, given its CPU affinity and the quotas of its cgroups.
// The variable GOMAXPROCS overrides both. The result is at most MaxSlots, because it is the default number of slots.
func AvailableCores() int {
	if os.Getenv("GOMAXPROCS") != "" {
		return min(runtime.GOMAXPROCS(0), MaxSlots)
	}
	// Check the cgroups too, because Go's default GOMAXPROCS ignores the quota of a parent cgroup, and is never
	// less than 2 because of a quota.
	return min(runtime.GOMAXPROCS(0), cgroupCoreLimit(rootFS), MaxSlots)
}

// cgroupCoreLimit returns the lowest CPU quota of this process's cgroups, rounded up to whole cores. It returns
// math.MaxInt if there is no quota.
func cgroupCoreLimit(root fs.FS) int {
	cores := math.MaxInt
	for _, g := range cgroupAndAncestors(root, "cpu") {
		words := g.readWords("cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us")
		if quota, period := parseIntAt(words, 0), parseIntAt(words, 1); quota > 0 && period > 0 {
			cores = min(cores, int((quota-1)/period+1))
		}
	}
	return cores
}

// unlimitedMemoryThreshold is the lowest value that counts as no limit. Where cgroup v2 reports "max", v1 reports a
// number just below math.MaxInt64 that depends on the page size.
const unlimitedMemoryThreshold = 1 << 62

// cgroupAvailableMemory returns how many more bytes this process may use before it reaches a cgroup's memory limit. It
// returns math.MaxInt64 if there is no limit. The page cache counts as free memory, because the kernel drops it
// when needed.
func cgroupAvailableMemory(root fs.FS) int64 {
	left := int64(math.MaxInt64)
	for _, g := range cgroupAndAncestors(root, "memory") {
		stat := g.readWords("memory.stat")
		cached := max( // cgroup v1 counts the pages of child cgroups only in the total_ values
			parseStatValue(stat, "active_file")+parseStatValue(stat, "inactive_file"),
			parseStatValue(stat, "total_active_file")+parseStatValue(stat, "total_inactive_file"))
		used := max(parseIntAt(g.readWords("memory.current", "memory.usage_in_bytes"), 0)-cached, 0)

		for _, limit := range []int64{
			parseIntAt(g.readWords("memory.max", "memory.limit_in_bytes"), 0), parseIntAt(g.readWords("memory.high"), 0),
			parseStatValue(stat, "hierarchical_memory_limit"), // covers parent cgroups that a container can't see
		} {
			if limit > 0 && limit < unlimitedMemoryThreshold {
				left = min(left, max(limit-used, 0))
			}
		}
	}
	return left
}

// cgroupDir is the folder of a cgroup. The files in the folder differ between cgroup v1 and v2.
type cgroupDir struct {
	rootFS fs.FS
	folder string
}

// cgroupAndAncestors returns this process's cgroup for a controller such as "memory". It also returns all parent
// cgroups that the process can see.
func cgroupAndAncestors(root fs.FS, controller string) (all []cgroupDir) {
	cgroupPath, fsType := processCgroup(root, controller)

	mounts, _ := fs.ReadFile(root, "proc/self/mountinfo")
	for line := range strings.Lines(string(mounts)) {
		// A line looks like "35 24 0:30 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw". After the dash come the type of the
		// file system, its source, and its options, which name the controllers in cgroup v1.
		before, after, _ := strings.Cut(line, " - ")
		mount := strings.Fields(before)
		source := strings.Fields(after)
		if len(mount) < 5 || len(source) < 3 || source[0] != fsType {
			continue
		}

		// A container may mount only a subtree of the cgroup hierarchy, so get both the subtree's root and its
		// mount point.
		subtreeRoot := mount[3]
		mountPoint := mount[4]
		relativePath, visible := strings.CutPrefix(cgroupPath+"/", strings.TrimSuffix(subtreeRoot, "/")+"/")
		if !visible || fsType == "cgroup" && !commaListContains(source[2], controller) {
			continue
		}

		for dir := path.Clean("/" + relativePath); dir != "/"; dir = path.Dir(dir) {
			all = append(all, cgroupDir{root, mountPoint + dir})
		}
		all = append(all, cgroupDir{root, mountPoint})
	}
	return all
}

// processCgroup returns the path of this process's cgroup for a controller. It also returns the type of the cgroup's
// file system: "cgroup" or "cgroup2".
func processCgroup(root fs.FS, controller string) (cgroupPath, fsType string) {
	text, _ := fs.ReadFile(root, "proc/self/cgroup")
	for line := range strings.Lines(string(text)) {
		// A line looks like "4:cpu,cpuacct:/path" in cgroup v1, and like "0::/path" in v2. If both exist, v1 applies.
		switch parts := strings.SplitN(strings.TrimSpace(line), ":", 3); {
		case len(parts) < 3:
		case commaListContains(parts[1], controller):
			return parts[2], "cgroup"
		case parts[1] == "":
			cgroupPath = parts[2]
			fsType = "cgroup2"
		}
	}
	return cgroupPath, fsType
}

func commaListContains(list, name string) bool {
	return slices.Contains(strings.Split(list, ","), name)
}

// readWords returns the whitespace-separated words in the named files. It skips missing files.
func (d cgroupDir) readWords(files ...string) (all []string) {
	for _, name := range files {
		text, _ := fs.ReadFile(d.rootFS, path.Join(".", d.folder, name))
		all = append(all, strings.Fields(string(text))...)
	}
	return all
}

// parseIntAt parses words[i] as a number. It returns 0 if the word is missing or is "max".
func parseIntAt(words []string, i int) (n int64) {
	if i < len(words) {
		n, _ = strconv.ParseInt(words[i], 10, 64)
	}
	return n
}

// parseStatValue returns the number that follows the given name in a list of words. It returns 0 if the name is
// missing.
func parseStatValue(words []string, name string) int64 {
	if i := slices.Index(words, name); i >= 0 {
		return parseIntAt(words, i+1)
	}
	return 0
}
