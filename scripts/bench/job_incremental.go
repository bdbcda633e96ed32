package main

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
)

const alreadyProcessedFiles = 100_000

// measureIncrementalRun measures an incremental run that finds one new file among many known files. For comparison, it
// measures how long the command `find` takes to visit all the files.
func (b *bench) measureIncrementalRun() error {
	folder, err := os.MkdirTemp(b.workDir, "known")
	if err != nil {
		return err
	}
	defer os.RemoveAll(folder)
	var ours, listings []processRun
	input := filepath.Join(folder, "in")
	files := 0

	// Round 0 creates and processes all the files. Each later round adds one file.
	for round := range 1 + b.runCount {
		for ; files < int(b.sizeFactor*alreadyProcessedFiles)+round; files++ {
			path := filepath.Join(input, fmt.Sprintf("%03d/%06d.csv", files/filesPerFolder, files))
			if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, fmt.Appendf(nil, "n\n%d\n", files), 0o644)); err != nil {
				return err
			}
		}
		run, err := runAndMeasure(exec.Command(b.binaryPath("millrace"), "run", "--incremental", "--key=count", "--store", filepath.Join(folder, "store"),
			"SELECT count(n) AS n FROM input", input))
		if want := fmt.Sprintf("n\n%d\n", files); err != nil || run.stdout != want {
			return fmt.Errorf("the answer is %q, not %q (error: %v)", run.stdout, want, err)
		}
		listing, err := runAndMeasure(exec.Command("find", input, "-size", "+1000"))
		if err != nil {
			return err
		}
		ours = append(ours, run)
		listings = append(listings, listing)
	}

	later := medianWallTime(ours[1:]).Seconds()
	fmt.Printf("%d files: the first run takes %.1f s; one new file takes %.2f s, or %.1f times as long as find\n",
		files, ours[0].wallTime.Seconds(), later, later/medianWallTime(listings).Seconds())
	return nil
}
