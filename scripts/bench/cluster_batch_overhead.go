package main

import (
	"bufio"
	"fmt"
	"os/exec"
	"path/filepath"
)

// measureBatchOverhead measures the overhead per batch. Each batch has one line, so its own work is negligible.
func (b *bench) measureBatchOverhead() error {
	for _, setup := range []struct {
		name  string
		lines int
		ours  []string
		bare  string // the subcommand of the baseline program that does the same work, or empty
	}{
		{"function", 200_000, []string{"functions", "--function", "sha"}, ""},
		{"SQL", 20_000, []string{"millrace", "--sql", "SELECT upper(line) AS line FROM batch"}, "queries"},
	} {
		folder, err := b.ensureInput(fmt.Sprint("tiny", setup.lines), func(folder string) error {
			return writeFile(filepath.Join(folder, "lines.txt"), func(w *bufio.Writer) {
				for i := range setup.lines {
					fmt.Fprintln(w, "line", i)
				}
			})
		})
		if err != nil {
			return err
		}
		input := filepath.Join(folder, "lines.txt")
		rate := func(program string, args ...string) (float64, error) {
			var runs []processRun
			for range b.runCount {
				run, err := runAndMeasure(exec.Command(b.binaryPath(program), args...))
				if err != nil {
					return 0, err
				}
				runs = append(runs, run)
			}
			return float64(setup.lines) / medianWallTime(runs).Seconds(), nil
		}
		ours, err := rate(setup.ours[0], append([]string{"run", "-q", "--batch", "1", input}, setup.ours[1:]...)...)
		if err != nil {
			return err
		}
		fmt.Printf("%-10s %8.0f batches/s", setup.name, ours)
		if setup.bare != "" {
			bare, err := rate("baseline", setup.bare, input)
			if err != nil {
				return err
			}
			fmt.Printf(", %.2f of the rate of DuckDB alone", ours/bare)
		}
		fmt.Println()
	}
	return nil
}
