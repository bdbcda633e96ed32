package main

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/millrace/millrace/api/millracev1"
)

// failureCPURows measure what failed calls cost. One call in 500 raises an exception, whereas in the alternative the
// same calls return nothing, so both jobs have the same result.
var failureCPURows = []cpuRow{
	failureRow("failures-parquet", "in.parquet", "0", false),
	failureRow("failures-gzip", "in.csv.gz", "0", false),
	failureRow("failures-parquet-retries", "in.parquet", "3", false),
	failureRow("failures-gzip-retries", "in.csv.gz", "3", false),
	failureRow("failures-parquet-cluster", "in.parquet", "0", true),
	failureRow("failures-gzip-cluster", "in.csv.gz", "0", true),
}

const failureInputRecords, recordsPerFailedCall = 100_000, 500

const failingPython = `def raises(record):
    if record["id"] % 500 == 499:
        raise ValueError("bad")
    return {"id": record["id"]}

def returns(record):
    if record["id"] % 500 == 499:
        return None
    return {"id": record["id"]}
`

func failureRow(name, file, retries string, onCluster bool) cpuRow {
	return cpuRow{
		name: name, maxRatio: 1.3, ensureInput: (*bench).ensureFailureInputs,
		description: fmt.Sprintf("0.2 %% of the calls over %s raise, with --retries %s, against no failures", file, retries),
		millrace:    failureJob("raises", file, retries, onCluster),
		alternative: failureJob("returns", file, retries, onCluster),
	}
}

// failureJob returns a program that calls a function of failingPython for each record of a file. Its answer is the
// job's result, provided that the job has the right number of dead letters.
func failureJob(function, file, retries string, onCluster bool) cpuProgram {
	program := cpuProgram{onCluster: onCluster}
	verb := []string{"run"}
	if onCluster {
		verb = []string{"submit", "--wait"}
		program.workerFlags = []string{"--sandbox", "off"}
	}

	program.command = func(run cpuRun) *exec.Cmd {
		// The shell saves the summary, which is the last line of standard error.
		cmd := exec.Command("sh", "-c", `exec "$@" 2>"$0"`, filepath.Join(run.outputDir, "stderr"), run.binaryPath("millrace"))
		cmd.Args = append(cmd.Args, verb...)
		cmd.Args = append(cmd.Args, "--json", "--max-bad", "1%", "--retries", retries,
			"--python", filepath.Join(run.inputDir, "failing.py")+":"+function, filepath.Join(run.inputDir, file))
		return cmd
	}
	program.answer = func(run cpuRun, stdout string) (string, error) {
		want := 0
		if function == "raises" {
			want = run.scaledCount(failureInputRecords) / recordsPerFailedCall
		}
		return stdout, checkSkippedRecords(filepath.Join(run.outputDir, "stderr"), int64(want))
	}
	return program
}

// checkSkippedRecords checks the number of dead letters in the summary at the end of a file.
func checkSkippedRecords(path string, want int64) error {
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	lines := strings.Split(strings.TrimSpace(string(text)), "\n")
	summary := &pb.Summary{}
	if err := protojson.Unmarshal([]byte(lines[len(lines)-1]), summary); err != nil {
		return err
	}
	if got := summary.GetJob().GetStats().GetCounters().GetRecordsSkipped(); got != want {
		return fmt.Errorf("the job has %d dead letters, but should have %d", got, want)
	}
	return nil
}

func (b *bench) ensureFailureInputs() (string, error) {
	query := fmt.Sprintf("SELECT range AS id, hash(range) AS h, 'user' || range AS u FROM range(%d)", b.scaledCount(failureInputRecords))
	return b.ensureScaledInput("failures", func(folder string) error {
		return errors.Join(
			b.exportQueryToFile(query, filepath.Join(folder, "in.parquet"), ""),
			b.exportQueryToFile(query, filepath.Join(folder, "in.csv.gz"), ""),
			os.WriteFile(filepath.Join(folder, "failing.py"), []byte(failingPython), 0o644),
		)
	})
}
