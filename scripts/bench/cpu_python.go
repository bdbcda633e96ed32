package main

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"strconv"
)

// pythonCPURows measure the Python package. Their programs are the functions of python/workloads.py.
var pythonCPURows = []cpuRow{
	mapRow("dicts", "100,000 dicts", 100_000, false),
	mapRow("dicts", "100,000 dicts", 100_000, true),
	mapRow("dataclasses", "100,000 dataclasses", 100_000, false),
	mapRow("dataclasses", "100,000 dataclasses", 100_000, true),
	mapRow("arrays", "100,000 arrays of 16 numbers", 100_000, false),
	mapRow("arrays", "100,000 arrays of 16 numbers", 100_000, true),
	{
		name: "map-groups", description: "map_groups over 10,000 groups of 10 rows, against pandas", maxRatio: 1.5,
		ensureInput: usersTableGenerator(100_000),
		millrace:    pythonTableWorkload("groups_in_millrace", ""),
		alternative: pythonTableWorkload("groups_in_pandas", ""),
	},
	{
		name: "with-column", description: "with_column with a function over 1,000,000 rows, against Polars", maxRatio: 1.5,
		ensureInput: usersTableGenerator(1_000_000),
		millrace:    pythonTableWorkload("column_in_millrace", "id, k, v, u, ts, x"),
		alternative: pythonTableWorkload("column_in_polars", "id, k, v, u, ts, x"),
	},
	{
		name: "embeddings", description: "384 floats for each of 100,000 rows from map_batches to Parquet, against pyarrow", maxRatio: 1.5,
		ensureInput: usersTableGenerator(100_000),
		millrace:    pythonTableWorkload("vectors_in_millrace", "id, x::FLOAT[]"),
		alternative: pythonTableWorkload("vectors_in_pyarrow", "id, x::FLOAT[]"),
	},
	mapRow("megabytes", "100 arrays of 1 MB", 100, false),
}

// mapRow returns a row that compares map with multiprocessing.Pool, for one kind of item.
func mapRow(kind, items string, count int, onCluster bool) cpuRow {
	row := cpuRow{
		name: "map-" + kind, description: "map over " + items + ", against Pool.map", maxRatio: 1.5,
		millrace:    mapWorkload(count, "map_locally", kind),
		alternative: mapWorkload(count, "map_in_pool", kind),
	}
	if onCluster {
		row.name += "-cluster"
		row.description = "the same on a cluster"
		row.millrace = mapWorkload(count, "map_on_cluster", kind)
		row.millrace.onCluster = true
	}
	return row
}

func mapWorkload(count int, function, kind string) cpuProgram {
	return cpuProgram{command: func(run cpuRun) *exec.Cmd {
		return pythonWorkloadCommand(function, strconv.Itoa(run.scaledCount(count)), kind)
	}}
}

// usersTableGenerator returns a generator of table.parquet, which has ten rows for each value of the column u.
func usersTableGenerator(rows int) func(*bench) (string, error) {
	return func(b *bench) (string, error) {
		return b.ensureScaledInput(fmt.Sprint("users", rows), func(folder string) error {
			query := fmt.Sprintf(`SELECT range id, range %% 1000 k, range / 7 v, 'user' || range %% %d u,
				TIMESTAMP '2024-01-01' + INTERVAL (range) SECOND ts FROM range(%d)`, b.scaledCount(rows/10), b.scaledCount(rows))
			_, err := runAndMeasure(exec.Command(b.binaryPath("millrace"), "run", "-q", query, "-o", filepath.Join(folder, "table.parquet")))
			return err
		})
	}
}

// pythonTableWorkload returns a program that reads the input folder. Unless checkedColumns is empty, the program writes
// a Parquet file, and its answer is a checksum of those columns.
func pythonTableWorkload(function, checkedColumns string) cpuProgram {
	if checkedColumns == "" {
		return cpuProgram{command: func(run cpuRun) *exec.Cmd { return pythonWorkloadCommand(function, run.inputDir) }}
	}
	output := func(run cpuRun) string { return filepath.Join(run.outputDir, "result.parquet") }
	return cpuProgram{
		command: func(run cpuRun) *exec.Cmd { return pythonWorkloadCommand(function, run.inputDir, output(run)) },
		answer: func(run cpuRun, _ string) (string, error) {
			query := fmt.Sprintf("SELECT count(*) AS n, bit_xor(hash(%s)) AS checksum FROM input", checkedColumns)
			checksum, err := runAndMeasure(exec.Command(run.binaryPath("millrace"), "run", "-q", "--sql", query, output(run)))
			return checksum.stdout, err
		},
	}
}

// pythonWorkloadCommand returns a command that calls a function of python/workloads.py.
func pythonWorkloadCommand(function string, args ...string) *exec.Cmd {
	cmd := exec.Command("python3", append([]string{"scripts/bench/python/workloads.py", function}, args...)...)
	// An installed package has bytecode, so let the first round write it.
	cmd.Env = append(cmd.Environ(), "PYTHONPATH=python/src", "PYTHONDONTWRITEBYTECODE=")
	return cmd
}
