package main

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"
)

const (
	emptyFileCount = 1_000_000
	filesPerFolder = 1_000
)

// measureManyFilesMemory runs a query over many empty files on a cluster, and measures the coordinator's peak memory.
func (b *bench) measureManyFilesMemory() error {
	folders := max(int(b.sizeFactor*emptyFileCount/filesPerFolder), 1)
	input, err := b.ensureEmptyFiles(folders)
	if err != nil {
		return err
	}

	c, err := b.startCluster()
	if err != nil {
		return err
	}
	defer c.stop()
	if err := c.addWorker("w1"); err != nil {
		return err
	}

	idle := peakMemoryMiB(c.leader.Process.Pid)
	start := time.Now()
	cmd := c.clientCommand("submit", "--wait", "--quiet", "--output-format", "csv", "--sql", "SELECT count(*) AS n FROM input", input)
	out, err := cmd.CombinedOutput()
	if want := fmt.Sprintf("n\n%d\n", folders); err != nil || !strings.HasSuffix(string(out), want) {
		return fmt.Errorf("the answer is %q, not %q (error: %v)", out, want, err)
	}
	fmt.Printf("%d files in %.0f s; the coordinator's peak is %.0f MiB (%.0f MiB before the job)\n",
		folders*filesPerFolder, time.Since(start).Seconds(), peakMemoryMiB(c.leader.Process.Pid), idle)
	return nil
}

// ensureEmptyFiles creates the given number of folders with filesPerFolder files each, unless they exist from
// an earlier run. The last file of each folder has one line, so that a skipped batch changes the query's
// result. The other files are hard links to one empty file, because links are much faster to create.
func (b *bench) ensureEmptyFiles(folders int) (string, error) {
	root := filepath.Join(b.workDir, fmt.Sprintf("files-%d", folders))
	for i := range folders {
		name := func(n int) string { return filepath.Join(root, fmt.Sprintf("%04d/%04d.txt", i, n)) }
		last := name(filesPerFolder - 1)
		if _, err := os.Stat(last); err == nil {
			continue
		}
		if err := errors.Join(os.MkdirAll(filepath.Dir(last), 0o755), os.WriteFile(name(0), nil, 0o644)); err != nil {
			return "", err
		}
		for n := 1; n < filesPerFolder-1; n++ {
			if err := os.Link(name(0), name(n)); err != nil && !errors.Is(err, fs.ErrExist) {
				return "", err
			}
		}
		if err := os.WriteFile(last, []byte("line\n"), 0o644); err != nil {
			return "", err
		}
	}
	return root, nil
}
