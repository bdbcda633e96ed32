package main

import (
	"bufio"
	"crypto/sha256"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

// nativeCPURows measure programs and Go functions.
var nativeCPURows = []cpuRow{
	lineCountRow("wc-sandbox", "wc -l", "on", "wc -l for each of 1,000 files on a cluster with the sandbox, against xargs -P"),
	lineCountRow("wc-no-sandbox", "wc -l", "off", "the same without the sandbox"),
	lineCountRow("wc-paths-sandbox", "wc -l {}", "on", "the same with the sandbox and wc -l {}, whose batches may have several files"),
	lineCountRow("wc-paths-no-sandbox", "wc -l {}", "off", "the same without the sandbox"),
	{
		name: "go-parquet-json", description: "a Go Map over 1,000,000 rows from Parquet to JSON, against a Go loop", maxRatio: 1.5,
		ensureInput: (*bench).ensureVisitsTable,
		millrace:    visitsProgram("functions", `"$0" run --quiet --function visits "$1" --output "$2"`),
		alternative: visitsProgram("baseline", `"$0" visits "$1" >"$2"`),
	},
}

// lineCountRow returns a row that runs a command for each file, on workers with the given value of --sandbox.
func lineCountRow(name, command, sandboxMode, description string) cpuRow {
	// xargs prints the counts in the order in which its programs end, and wc omits the name of its standard input.
	sortedCounts := func(_ cpuRun, stdout string) (string, error) {
		var counts []string
		for line := range strings.Lines(stdout) {
			count, _, _ := strings.Cut(strings.TrimSpace(line), " ")
			counts = append(counts, count)
		}
		slices.Sort(counts)
		return strings.Join(counts, "\n"), nil
	}
	return cpuRow{
		name: name, description: description, maxRatio: 3, ensureInput: (*bench).ensureShortTextFiles,
		millrace: cpuProgram{
			command: func(run cpuRun) *exec.Cmd {
				return exec.Command(run.binaryPath("millrace"), "submit", "--wait", "--quiet", "--command", command, run.inputDir+"/*")
			},
			answer: sortedCounts, onCluster: true, isInputDataRoot: true, workerFlags: []string{"--sandbox", sandboxMode},
		},
		alternative: cpuProgram{
			command: func(run cpuRun) *exec.Cmd {
				return exec.Command("sh", "-c", `printf '%s\0' "$0"/* | xargs -0 -P 2 -n 1 wc -l`, run.inputDir)
			},
			answer: sortedCounts,
		},
	}
}

func (b *bench) ensureShortTextFiles() (string, error) {
	return b.ensureRandomFiles("short-texts", b.scaledCount(1000), "txt", func(w *bufio.Writer, r *rand.Rand) {
		w.WriteString(strings.Repeat("line\n", 1+r.IntN(100)))
	})
}

// visitsProgram returns a program whose script gets a binary, the Parquet file of visits, and the JSON file to write.
// Its answer is that file's checksum.
func visitsProgram(binary, script string) cpuProgram {
	output := func(run cpuRun) string { return filepath.Join(run.outputDir, "visits.jsonl") }
	return cpuProgram{
		command: func(run cpuRun) *exec.Cmd {
			return exec.Command("sh", "-c", script, run.binaryPath(binary), filepath.Join(run.inputDir, "visits.parquet"), output(run))
		},
		answer: func(run cpuRun, _ string) (string, error) {
			text, err := os.ReadFile(output(run))
			return fmt.Sprintf("%x", sha256.Sum256(text)), err
		},
	}
}

func (b *bench) ensureVisitsTable() (string, error) {
	query := fmt.Sprintf(`SELECT i AS id, i %% 1000 AS page, i / 7 AS score, 'user' || i %% 10000 AS user,
		TIMESTAMP '2024-01-01' + to_seconds(i) AS time FROM range(%d) numbers(i)`, b.scaledCount(1_000_000))
	return b.ensureScaledInput("visits", func(folder string) error {
		return b.exportQueryToFile(query, filepath.Join(folder, "visits.parquet"), "")
	})
}
