package cli

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/view"
)

// describeTimeout is how long each coordinator may take to report its state.
const describeTimeout = 5 * time.Second

func (a *app) coordinatorsCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "coordinators", Short: "Show which coordinator leads, and why the others don't",
		Long: `Ask each coordinator in --server for its state. This works even if the cluster
has no leader.

  leader   serves jobs
  standby  doesn't lead; the WHY column shows what it is waiting for
  unknown  did not answer; the WHY column shows the error`,
		Example: "  millrace admin coordinators --server a,b",
		Args:    cobra.NoArgs,
	}

	return a.asClusterCommand(cmd, func(ctx context.Context, conn *connection, _ []string) error {
		var list []view.CoordinatorStatus
		for address := range strings.SplitSeq(conn.server, ",") {
			state, err := conn.describeCoordinator(ctx, address)
			// A login lists a coordinator by both its IP address and its host name.
			isSameCoordinator := func(c view.CoordinatorStatus) bool { return c.State != nil && c.State.Address == state.GetAddress() }
			if err != nil {
				list = append(list, view.CoordinatorStatus{Address: address, Error: transportErrorMessage(err)})
			} else if !slices.ContainsFunc(list, isSameCoordinator) {
				list = append(list, view.CoordinatorStatus{Address: address, State: state})
			}
		}

		if a.wantsJSON {
			return a.printJSON(list)
		}
		return view.CoordinatorTable(list).Write(a.stdout, 0)
	})
}

// describeCoordinator asks the coordinator at one address for its state.
func (conn *connection) describeCoordinator(ctx context.Context, address string) (*pb.DescribeCoordinatorResponse, error) {
	client, err := dialCoordinators(address, conn.tls, conn.dialOptions...)
	if err != nil {
		return nil, err
	}
	defer client.Close()

	ctx, cancel := context.WithTimeout(ctx, describeTimeout)
	defer cancel()
	return client.DescribeCoordinator(ctx)
}
