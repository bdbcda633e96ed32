package cli

import (
	"context"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/identity"
	"github.com/millrace/millrace/internal/view"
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
	return a.connected(cmd, func(ctx context.Context, conn *connection, _ []string) error {
		var list []coordinatorJSON
		t := &view.Table{Columns: []view.Column{{Title: "ADDRESS"}, {Title: "STATE"}, {Title: "TERM", Right: true}, {Title: "VERSION"}, {Title: "WHY"}}}
		for address := range strings.SplitSeq(conn.server, ",") {
			c := describeCoordinator(ctx, address, conn.tls)
			list = append(list, c)
			t.Add(c.Address, c.State, strconv.FormatUint(c.Term, 10), c.Version, c.Reason)
		}
		if a.json {
			return a.printJSON(list)
		}
		return t.Write(a.stdout, 0)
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
		return coordinatorJSON{address, "unknown", 0, "", transportMessage(err)}
	case c.GetLeads():
		return coordinatorJSON{address, "leader", c.GetTerm(), c.GetVersion(), c.GetReason()}
	default:
		return coordinatorJSON{address, "standby", c.GetTerm(), c.GetVersion(), c.GetReason()}
	}
}
