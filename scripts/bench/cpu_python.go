package main

import (
	"os/exec"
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
	mapRow("megabytes", "100 arrays of 1 MB", 100, false),
}

// mapRow returns a row that compares map with multiprocessing.Pool, for one kind of item.
func mapRow(kind, items string, count int, onCluster bool) cpuRow {
	row := cpuRow{
		name: "map-" + kind, description: "map over " + items + ", against Pool.map", maxRatio: 1.5,
		millrace:    pythonWorkload(count, "map_locally", kind),
		alternative: pythonWorkload(count, "map_in_pool", kind),
	}
	if onCluster {
		row.name += "-cluster"
		row.description = "the same on a cluster"
		row.millrace = pythonWorkload(count, "map_on_cluster", kind)
		row.millrace.onCluster = true
	}
	return row
}

// pythonWorkload returns a program that calls a function of python/workloads.py with the scaled count and args.
func pythonWorkload(count int, function string, args ...string) cpuProgram {
	return cpuProgram{command: func(run cpuRun) *exec.Cmd {
		cmd := exec.Command("python3", "scripts/bench/python/workloads.py", function, strconv.Itoa(run.scaledCount(count)))
		cmd.Args = append(cmd.Args, args...)
		cmd.Env = append(cmd.Environ(), "PYTHONPATH=python/src")
		return cmd
	}}
}
