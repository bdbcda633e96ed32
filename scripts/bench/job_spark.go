package main

import (
	"bytes"
	_ "embed"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"time"
)

//go:embed spark.py
var sparkScript string

// sparkReport is the output of spark.py.
type sparkReport struct {
	Version        string
	StartupSeconds float64 `json:"Start"` // seconds from the start until Spark's session has its tables
	Results        []struct {
		Nanos  []time.Duration // the duration of each round
		Answer string          // the query's result, without a header
	}
}

// measureOnSpark runs tasks in one Spark session with two cores. Another program must have run the tasks first, to set
// their expected results. Spark's runs don't alternate with other programs' runs, because its JVM keeps compiling
// between queries.
func measureOnSpark(b *bench, tasks []queryTask) error {
	if exec.Command(b.sparkPython, "-c", "import pyspark").Run() != nil {
		fmt.Println("Spark is missing; to get it: install Java and pyspark, and give that Python to -spark")
		return nil
	}

	report, err := b.runSpark(tasks)
	if err != nil {
		return fmt.Errorf("run Spark: %w", err)
	}

	fmt.Printf("Spark %s, local[2], after a start of %.1f s\n%-8s %10s %10s\n", report.Version, report.StartupSeconds, "seconds", "warm", "first")
	var warm, first time.Duration
	for i, result := range report.Results {
		_, rows, _ := strings.Cut(tasks[i].referenceResult, "\n")
		if err := checkSameCSVFunc(result.Answer, rows, fieldsEqualAfterRounding); err != nil {
			return fmt.Errorf("%s: Spark: %w", tasks[i].name, err)
		}
		var runs []processRun
		for _, wall := range result.Nanos[1:] {
			runs = append(runs, processRun{wallTime: wall})
		}
		printSeconds(tasks[i].name, medianWallTime(runs), result.Nanos[0])
		fmt.Println()
		warm += medianWallTime(runs)
		first += result.Nanos[0]
	}

	printSeconds("sum", warm, first)
	fmt.Println()
	return nil
}

func (b *bench) runSpark(tasks []queryTask) (report sparkReport, _ error) {
	folder, err := os.MkdirTemp(b.workDir, "spark-")
	if err != nil {
		return report, err
	}
	defer os.RemoveAll(folder)

	tables := map[string]string{}
	queries := []string{}
	for _, t := range tasks {
		maps.Copy(tables, t.globsByTable)
		queries = append(queries, t.sql)
	}

	request, err := json.Marshal(map[string]any{"folder": folder, "tables": tables, "queries": queries, "rounds": b.runCount + 1})
	if err != nil {
		return report, err
	}

	cmd := exec.Command(b.sparkPython, "-c", sparkScript)
	cmd.Stdin = bytes.NewReader(request)
	run, err := runAndMeasure(cmd)
	if err == nil {
		err = json.Unmarshal([]byte(run.stdout), &report)
	}
	return report, err
}

// fieldsEqualAfterRounding compares two CSV fields, and allows for rounding. Spark rounds a quotient of decimals to six
// places.
func fieldsEqualAfterRounding(a, b string) bool {
	x, errA := strconv.ParseFloat(a, 64)
	y, errB := strconv.ParseFloat(b, 64)
	return fieldsNearlyEqual(a, b) || errA == nil && errB == nil && math.Abs(x-y) <= 1e-6
}
