package cli

import (
	"fmt"
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

func TestUpLocal_DividesCoresAndMemoryAmongWorkers(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		workers     int
		flags, want string
	}{
		{3, "", "3 slots, 2048 MiB, [.], 127.0.0.1:0"},
		{200, "", "1 slots, 64 MiB, [.], 127.0.0.1:0"},
		{3, "--slots=8 --max-memory=5GiB --data-root=/data --listen=:7400", "8 slots, 5120 MiB, [/data], :7400"},
		{1, "--server=other", "8 slots, 6144 MiB, [], "},
	} {
		o := &upOptions{cmd: &cobra.Command{}, maxWorkers: c.workers}
		o.addSharedFlags()
		if err := o.cmd.ParseFlags(strings.Fields(c.flags)); err != nil {
			t.Fatal(err)
		}
		o.fillLocalDefaults(8, 6<<30)
		w := o.worker
		if got := fmt.Sprintf("%d slots, %d MiB, %v, %s", w.Slots, w.MemoryBytes>>20, w.DataRoots, o.coordinator.config.ListenAddr); got != c.want {
			t.Errorf("%d workers with %q: %s, want %s", c.workers, c.flags, got, c.want)
		}
	}
}

func TestUpLocal_IsPrivateUnlessSharedOrSandboxed(t *testing.T) {
	t.Parallel()
	for flags, want := range map[string]bool{
		"": true, "--sandbox=off": true, "--listen=:7400 --python-env=default=.venv": true,
		"--owner=ann": true, "--data-root=in:ro": false, "--allow-env=A --allow-read=/srv": true,
		"--sandbox=on": false, "--sandbox=auto": false, "--allow-command=wc": false,
		"--server=other": false, "--only-for=ann --sandbox=off": false,
	} {
		o := &upOptions{cmd: &cobra.Command{}, maxWorkers: 1}
		o.addSharedFlags()
		if err := o.cmd.ParseFlags(strings.Fields(flags)); err != nil {
			t.Fatal(err)
		}
		o.fillLocalDefaults(1, 1<<30)
		if o.isSingleUser != want {
			t.Errorf("with %q, isSingleUser is %t", flags, o.isSingleUser)
		}
	}
}
