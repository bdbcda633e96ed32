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

// The input has totalRecords records, of which badRecordCount are bad. A bad record is valid CSV, and
// fails only when the job parses its value as a number.
const (
	totalRecords   = 4_000_000
	badRecordCount = 5
)

// badPython is the benchmark's job as a Python module. It raises an exception on a bad record.
const badPython = `
def thousands(row):
    if int(row["value"][1:]) % 1000 == 0:
        return row["value"]
`

// bad measures how much bad records slow a job down. It runs each job on input with and without bad
// records, both in one process and on a cluster.
func (b *bench) bad() error {
	input, err := b.badFiles()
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
	fmt.Printf("%d records, %d of them bad\n%-22s %8s %8s %7s %9s\n", totalRecords, badRecordCount, "", "none bad", "some bad", "ratio", "failures")
	for _, processor := range [][]string{
		{"--sql", "SELECT value FROM input WHERE CAST(substr(value, 2) AS BIGINT) % 1000 = 0"},
		{"--python", filepath.Join(input, "bad.py") + ":thousands"},
		{"--function", "thousands"},
	} {
		for _, command := range [][]string{{"run"}, {"submit", "--wait"}} {
			if err := c.compareBad(input, command, processor); err != nil {
				return fmt.Errorf("%s %s: %w", command[0], processor[0], err)
			}
		}
	}
	return nil
}

func (c *cluster) compareBad(input string, command, processor []string) error {
	clean, _, err := c.runBad(filepath.Join(input, "clean.csv"), command, processor)
	if err != nil {
		return err
	}
	bad, failures, err := c.runBad(filepath.Join(input, "bad.csv"), command, processor)
	if err != nil {
		return err
	}
	if bad.output != clean.output {
		return errors.New("the bad records changed the result for the good ones")
	}
	fmt.Printf("%-22s %8.2f %8.2f %7.2f %9d\n", command[0]+" "+processor[0], clean.wall.Seconds(), bad.wall.Seconds(),
		bad.wall.Seconds()/clean.wall.Seconds(), failures)
	return nil
}

// runBad measures a job that may dead-letter bad records. It also returns the job's number of failed
// attempts.
func (c *cluster) runBad(file string, command, processor []string) (m measured, failures int, _ error) {
	args := append(append([]string{}, command...), "--json", "--max-bad", strconv.Itoa(badRecordCount))
	m, err := measure(c.client(append(append(args, processor...), file)...))
	if err != nil {
		return m, 0, err
	}
	lines := strings.Split(strings.TrimSpace(m.stderr), "\n")
	summary := &pb.Summary{}
	err = protojson.Unmarshal([]byte(lines[len(lines)-1]), summary)
	return m, int(summary.GetJob().GetStats().GetRetries()), err
}

func (b *bench) badFiles() (string, error) {
	return b.once("bad", func(folder string) error {
		write := func(name, special string) error {
			return writeFile(filepath.Join(folder, name), func(w *bufio.Writer) {
				w.WriteString("id,value\n")
				for i := range totalRecords {
					if i%(totalRecords/badRecordCount) == totalRecords/badRecordCount/3 {
						fmt.Fprintf(w, "%d,%s\n", i, special)
					} else {
						fmt.Fprintf(w, "%d,v%d\n", i, i*7919%100_000)
					}
				}
			})
		}
		return errors.Join(write("clean.csv", "v1"), write("bad.csv", "vain"), os.WriteFile(filepath.Join(folder, "bad.py"), []byte(badPython), 0o644))
	})
}
