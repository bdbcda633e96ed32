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
	linkRate, linkHosts = "20mbit", 8
	linkRows            = 480_000
)

// linkRun is one line that links.sh prints.
type linkRun struct {
	seconds, headMB float64
	answer          string
}

// links compares two ways to exchange data between workers: directly, and through a bucket. The hosts' network
// links have a limited rate.
func (b *bench) links() error {
	folder, err := os.MkdirTemp("", "millrace-links-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(folder)
	script, err := filepath.Abs("scripts/bench/links.sh")
	if err != nil {
		return err
	}
	cmd := exec.Command("scripts/hosts/link-try", filepath.Join(folder, "hosts"), b.program("millrace"), strconv.Itoa(linkHosts+1), linkRate,
		"bash", script, strconv.Itoa(linkHosts), strconv.Itoa(b.scaled(linkRows)), strconv.Itoa(b.runs))
	cmd.Stderr = os.Stderr
	printed, err := cmd.Output()
	if err != nil {
		return err
	}
	runs := map[[2]string][]linkRun{}
	for line := range strings.Lines(string(printed)) {
		var key [2]string
		var r linkRun
		if _, err := fmt.Sscan(line, &key[0], &key[1], &r.seconds, &r.headMB, &r.answer); err != nil {
			return fmt.Errorf("the line %q: %w", line, err)
		}
		runs[key] = append(runs[key], r)
	}
	fmt.Printf("%-6s %-22s %8s %20s %16s\n", "job", "cluster", "seconds", "MB through the head", "over the default")
	for _, job := range []string{"sort", "group", "join"} {
		usual := runs[[2]string{job, "default"}]
		for _, cluster := range [][2]string{{"default", "8 hosts"}, {"bucket", "8 hosts and a bucket"}, {"one", "1 host"}} {
			list := runs[[2]string{job, cluster[0]}]
			if list[0].answer != usual[0].answer {
				return fmt.Errorf("the %s on %s has another answer", job, cluster[1])
			}
			headMB := medianOf(len(list), func(i int) float64 { return list[i].headMB })
			fmt.Printf("%-6s %-22s %8.1f %20.1f %16.2f\n", job, cluster[1], medianSeconds(list), headMB, medianSeconds(list)/medianSeconds(usual))
		}
	}
	return nil
}

func medianSeconds(list []linkRun) float64 {
	return medianOf(len(list), func(i int) float64 { return list[i].seconds })
}
