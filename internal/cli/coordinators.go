package cli

import (
	"context"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/identity"
)

// coordinatorJSON is a coordinator as JSON.
type coordinatorJSON struct {
	Address string `json:"address"`
	State   string `json:"state"`
	Term    uint64 `json:"term"`
	Version string `json:"version,omitempty"`
	Reason  string `json:"reason,omitempty"`
}

func (a *app) coordinatorsCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "coordinators", Short: "Show which coordinator leads, and why the others don't",
		Long: `Ask each coordinator in --server for its state. This needs no leader.

  leader   serves jobs
  standby  doesn't lead; WHY says what it is waiting for
  unknown  did not answer; WHY has the error`,
		Example: "  millrace coordinators --server a,b",
		Args:    cobra.NoArgs,
	}
	return a.connected(cmd, func(ctx context.Context, l *link, _ []string) error {
		var list []coordinatorJSON
		t := &table{columns: []column{{title: "ADDRESS"}, {title: "STATE"}, {title: "TERM", right: true}, {title: "VERSION"}, {title: "WHY"}}}
		for address := range strings.SplitSeq(l.server, ",") {
			c := describeCoordinator(ctx, address, l.tls)
			list = append(list, c)
			t.add(c.Address, c.State, strconv.FormatUint(c.Term, 10), c.Version, c.Reason)
		}
		if a.json {
			return a.printJSON(list)
		}
		return t.write(a.stdout, 0)
	})
}

// describeCoordinator asks the coordinator at one address.
func describeCoordinator(ctx context.Context, address string, tls identity.Files) coordinatorJSON {
	client, err := dial(address, tls)
	if err != nil {
		return coordinatorJSON{address, "unknown", 0, "", err.Error()}
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(ctx, connectWithin)
	defer cancel()
	switch c, err := client.DescribeCoordinator(ctx); {
	case err != nil:
		return coordinatorJSON{address, "unknown", 0, "", undressed(err)}
	case c.GetLeads():
		return coordinatorJSON{address, "leader", c.GetTerm(), c.GetVersion(), c.GetReason()}
	default:
		return coordinatorJSON{address, "standby", c.GetTerm(), c.GetVersion(), c.GetReason()}
	}
}
