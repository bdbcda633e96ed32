package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
)

const (
	slowNetworkRate, slowNetworkHosts = "20mbit", 8
	slowNetworkRows                   = 480_000
)

// slowNetworkRun is one line that links.sh prints.
type slowNetworkRun struct {
	seconds, coordinatorTrafficMB float64
	resultChecksum                string
}

// measureSlowNetwork compares two ways to exchange data between workers: directly, and through a bucket. The hosts'
// network links have a limited rate.
func (b *bench) measureSlowNetwork() error {
	folder, err := os.MkdirTemp("", "millrace-links-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(folder)

	script, err := filepath.Abs("scripts/bench/links.sh")
	if err != nil {
		return err
	}

	cmd := exec.Command("scripts/hosts/link-try", filepath.Join(folder, "hosts"), b.binaryPath("millrace"), strconv.Itoa(slowNetworkHosts+1), slowNetworkRate,
		"bash", script, strconv.Itoa(slowNetworkHosts), strconv.Itoa(b.scaledCount(slowNetworkRows)), strconv.Itoa(b.runCount))
	cmd.Stderr = os.Stderr
	output, err := cmd.Output()
	if err != nil {
		return err
	}

	// Each line of the script's output is one run. Group the runs by job and cluster.
	runs := map[[2]string][]slowNetworkRun{}
	for line := range strings.Lines(string(output)) {
		var key [2]string
		var r slowNetworkRun
		if _, err := fmt.Sscan(line, &key[0], &key[1], &r.seconds, &r.coordinatorTrafficMB, &r.resultChecksum); err != nil {
			return fmt.Errorf("the line %q: %w", line, err)
		}
		runs[key] = append(runs[key], r)
	}

	fmt.Printf("%-6s %-22s %8s %20s %16s\n", "job", "cluster", "seconds", "MB through the head", "over the default")
	for _, job := range []string{"sort", "group", "join"} {
		defaultRuns := runs[[2]string{job, "default"}]
		for _, cluster := range [][2]string{{"default", "8 hosts"}, {"bucket", "8 hosts and a bucket"}, {"one", "1 host"}} {
			list := runs[[2]string{job, cluster[0]}]
			if list[0].resultChecksum != defaultRuns[0].resultChecksum {
				return fmt.Errorf("the %s on %s has another answer", job, cluster[1])
			}
			headMB := medianOf(len(list), func(i int) float64 { return list[i].coordinatorTrafficMB })
			fmt.Printf("%-6s %-22s %8.1f %20.1f %16.2f\n", job, cluster[1], medianSeconds(list), headMB, medianSeconds(list)/medianSeconds(defaultRuns))
		}
	}
	return nil
}

func medianSeconds(list []slowNetworkRun) float64 {
	return medianOf(len(list), func(i int) float64 { return list[i].seconds })
}
