package main

import (
	"bufio"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/millrace/millrace/api/millracev1"
)

// The input has badInputTotalRecords records, of which badRecordCount are bad. A bad record is valid CSV, and
// fails only when the job parses its value as a number.
const (
	badInputTotalRecords = 4_000_000
	badRecordCount       = 5
)

// badRecordPython is the benchmark's job as a Python module. It raises an exception on a bad record.
const badRecordPython = `
def thousands(row):
    if int(row["value"][1:]) % 1000 == 0:
        return row["value"]
`

// measureBadRecordCost measures how much bad records slow a job down. It runs each job on input with and without bad
// records, both in one process and on a cluster.
func (b *bench) measureBadRecordCost() error {
	input, err := b.ensureBadRecordFiles()
	if err != nil {
		return err
	}

	c, err := b.startCluster()
	if err != nil {
		return err
	}
	defer c.stop()

	for i := range 3 {
		if err := c.addWorker("w" + strconv.Itoa(i)); err != nil {
			return err
		}
	}

	fmt.Printf("%d records, %d of them bad\n%-22s %8s %8s %7s %9s\n", badInputTotalRecords, badRecordCount, "", "none bad", "some bad", "ratio", "failures")
	for _, processor := range [][]string{
		{"--sql", "SELECT value FROM input WHERE CAST(substr(value, 2) AS BIGINT) % 1000 = 0"},
		{"--python", filepath.Join(input, "bad.py") + ":thousands"},
		{"--function", "thousands"},
	} {
		for _, command := range [][]string{{"run"}, {"submit", "--wait"}} {
			if err := c.compareCleanAndBadInput(input, command, processor); err != nil {
				return fmt.Errorf("%s %s: %w", command[0], processor[0], err)
			}
		}
	}
	return nil
}

func (c *cluster) compareCleanAndBadInput(input string, command, processor []string) error {
	clean, _, err := c.runAllowingBadRecords(filepath.Join(input, "clean.csv"), command, processor)
	if err != nil {
		return err
	}

	bad, failures, err := c.runAllowingBadRecords(filepath.Join(input, "bad.csv"), command, processor)
	if err != nil {
		return err
	}
	if bad.stdout != clean.stdout {
		return errors.New("the bad records changed the result for the good ones")
	}
	fmt.Printf("%-22s %8.2f %8.2f %7.2f %9d\n", command[0]+" "+processor[0], clean.wallTime.Seconds(), bad.wallTime.Seconds(),
		bad.wallTime.Seconds()/clean.wallTime.Seconds(), failures)
	return nil
}

// runAllowingBadRecords measures a job that may dead-letter bad records. It also returns the job's number of failed
// attempts.
func (c *cluster) runAllowingBadRecords(file string, command, processor []string) (m processRun, failures int, _ error) {
	args := append(append([]string{}, command...), "--json", "--max-bad", strconv.Itoa(badRecordCount))
	m, err := runAndMeasure(c.clientCommand(append(append(args, processor...), file)...))
	if err != nil {
		return m, 0, err
	}
	lines := strings.Split(strings.TrimSpace(m.stderr), "\n")
	summary := &pb.Summary{}
	err = protojson.Unmarshal([]byte(lines[len(lines)-1]), summary)
	return m, int(summary.GetJob().GetStats().GetRetries()), err
}

// ensureBadRecordFiles generates two inputs that differ only in badRecordCount evenly spaced records. Their value is
// "v1" in clean.csv, and "vain", which doesn't parse as a number, in bad.csv.
func (b *bench) ensureBadRecordFiles() (string, error) {
	return b.ensureInput("bad", func(folder string) error {
		write := func(name, special string) error {
			return writeFile(filepath.Join(folder, name), func(w *bufio.Writer) {
				w.WriteString("id,value\n")
				for i := range badInputTotalRecords {
					if i%(badInputTotalRecords/badRecordCount) == badInputTotalRecords/badRecordCount/3 {
						fmt.Fprintf(w, "%d,%s\n", i, special)
					} else {
						fmt.Fprintf(w, "%d,v%d\n", i, i*7919%100_000)
					}
				}
			})
		}
		return errors.Join(write("clean.csv", "v1"), write("bad.csv", "vain"), os.WriteFile(filepath.Join(folder, "bad.py"), []byte(badRecordPython), 0o644))
	})
}
