package cli

import (
	"flag"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"syscall"
	"testing"
)

var knownFileCountFlag = flag.Int("known-files", 1100, "the number of files that TestIncremental_OpensOnlyNewFile begins with")

func TestIncremental_OpensOnlyNewFile(t *testing.T) {
	skipWithoutSQL(t)
	files := map[string]string{}
	for i := range *knownFileCountFlag {
		files[fmt.Sprintf("in/%d.csv", i)] = fmt.Sprintf("n\n%d\n", i)
	}
	w := newWorkspace(t, files)
	args := w.splitArgs("run --incremental --key k 'FROM input WHERE n <= 0' in")
	w.want(w.run("", args...), 0, "n\n0\n")
	// Change a file's modification time. The next run opens the file once, and later runs remember the new time.
	w.changeFiles("old in/1.csv")
	w.want(w.run("", args...), 0, "")
	w.writeFile("in/new.csv", "n\n-1\n")

	watch, err := syscall.InotifyInit1(syscall.IN_NONBLOCK | syscall.IN_CLOEXEC)
	if err == nil {
		defer syscall.Close(watch)
		_, err = syscall.InotifyAddWatch(watch, filepath.Join(w.dir, "in"), syscall.IN_OPEN)
	}
	if err != nil {
		t.Skip(err)
	}
	w.want(w.run("", args...), 0, "n\n-1\n")
	events := make([]byte, 1<<20)
	n, err := syscall.Read(watch, events)
	opened := slices.Compact(regexp.MustCompile(`\w+\.csv`).FindAllString(string(events[:max(n, 0)]), -1))
	if !slices.Equal(opened, []string{"new.csv"}) {
		t.Errorf("opened %.200s (%v)", fmt.Sprint(opened), err)
	}
}
