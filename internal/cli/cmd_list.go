package cli

import (
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/view"
)

// maxListed is the maximum number of jobs that a coordinator lists in one response.
const maxListed = 1000

func (a *app) listCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "list", Short: "List jobs, newest first", Aliases: []string{"ls", "jobs"},
		Example: "  millrace list\n  millrace list --user anna --live\n  millrace list --live --json | jq -r '.jobs[].id'",
		Args:    cobra.NoArgs,
	}
	o := addClientFlags(cmd)
	limit := cmd.Flags().IntP("limit", "n", 100, "list at most `N` jobs, up to 1000")
	filter, flags := &pb.ListJobsRequest{}, cmd.Flags()
	flags.StringVar(&filter.User, "user", "", "list only the jobs of the user with this `name`")
	flags.BoolVar(&filter.Live, "live", false, "list only jobs that have not ended")
	flags.BoolVar(&filter.Ended, "ended", false, "list only jobs that have ended")
	flags.Var(stateFlag[pb.JobState]{&filter.State}, "state", "list only jobs in this `state`, such as failed")
	flags.StringVar(&filter.Search, "search", "", "list only jobs with this `text` in their ID, name or user")
	flags.BoolVar(&filter.WithBadRecords, "bad", false, "list only jobs that have set bad records aside")
	flags.Uint32Var(&filter.Skip, "skip", 0, "leave out the newest `N` jobs that match")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if *limit < 1 || *limit > maxListed {
			return usage("--limit is %d, but must be from 1 to 1000", *limit)
		}
		filter.Limit = uint32(*limit)
		return a.withConnection(cmd.Context(), o, func(conn *connection) error {
			jobs, err := conn.Find(cmd.Context(), filter)
			if err != nil {
				return conn.callError(cmd.Context(), err)
			}
			if a.json {
				return a.printJSON(&pb.ListJobsResponse{Jobs: jobs})
			}
			return a.printTable(view.JobTable(jobs, time.Now()))
		})
	}
	return cmd
}

// stateFlag is a flag whose value is the state of a job or a worker.
type stateFlag[S interface {
	~int32
	protoreflect.Enum
}] struct{ state *S }

// String returns the state's name.
func (f stateFlag[S]) String() string { return jobspec.ShortName(*f.state) }

// Type names the kind of value.
func (f stateFlag[S]) Type() string { return "string" }

// Set parses a state's name.
func (f stateFlag[S]) Set(name string) error {
	states := (*f.state).Descriptor()
	for i := range states.Values().Len() {
		if state := S(states.Values().Get(i).Number()); strings.EqualFold(jobspec.ShortName(state), name) {
			*f.state = state
			return nil
		}
	}
	return fmt.Errorf("use one of %s", strings.Join(jobspec.ShortNames(states), ", "))
}
