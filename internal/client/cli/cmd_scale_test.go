package cli

import (
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

func TestScale_RejectsBadArgumentsAndUnmanagedWorkers(t *testing.T) {
	c := newWorkspace(t, nil).startCluster()
	for args, want := range map[string]string{
		"": "either one number", "2 3": "either one number", "2 --min 0": "either one number",
		"many": "not a number of workers", "--max 4294967297": "not a number of workers",
	} {
		c.want(c.runClient(strings.Fields("workers scale "+args)...), exitUsage, "", want)
	}
	c.want(c.runClient("workers", "scale", "2"), 1, "", "started by hand")
	c.want(c.runClient("workers", "scale", "--min", "0"), 1, "", "started by hand")
}

func TestScale_IsLimitedByLauncherCapacity(t *testing.T) {
	t.Parallel()
	for want, o := range map[int]*upOptions{2: {hosts: []string{"a", "b"}}, maxLocalWorkers: {isLocal: true}, maxPoolWorkers: {}} {
		o.cmd = &cobra.Command{}
		o.addSharedFlags()
		if got := o.poolConfig("id").MaxScalableWorkers; got != want {
			t.Errorf("the capacity is %d, want %d", got, want)
		}
	}
}
