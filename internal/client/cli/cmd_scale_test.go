package cli

import (
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

func TestScaleRefusals(t *testing.T) {
	c := newWorld(t, nil).cluster()
	for args, want := range map[string]string{
		"": "either one number", "2 3": "either one number", "2 --min 0": "either one number",
		"many": "not a number of workers", "--max 4294967297": "not a number of workers",
	} {
		c.want(c.ask(strings.Fields("workers scale "+args)...), statusUsage, "", want)
	}
	c.want(c.ask("workers", "scale", "2"), 1, "", "started by hand")
	c.want(c.ask("workers", "scale", "--min", "0"), 1, "", "started by hand")
}

func TestScaleIsLimitedByTheLauncher(t *testing.T) {
	t.Parallel()
	for want, o := range map[int]*upOptions{2: {hosts: []string{"a", "b"}}, maxLocalWorkers: {isLocal: true}, maxPoolWorkers: {}} {
		o.cmd = &cobra.Command{}
		o.addSharedFlags()
		if got := o.poolConfig("id").Capacity; got != want {
			t.Errorf("the capacity is %d, want %d", got, want)
		}
	}
}
