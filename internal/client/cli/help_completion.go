package cli

import (
	"context"
	"log/slog"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

const (
	// completeWithin is how long tab completion waits for the coordinator's answer.
	completeWithin = 2 * time.Second
	// maxCompletions is the maximum number of names that tab completion offers.
	maxCompletions = 200
)

// shellSafe matches the names that are safe to offer in tab completion. Names are untrusted: for
// example, a worker chooses its own name. Bash inserts the common prefix of several names without
// quotes, and evaluates the line at the next Tab. So a name with shell syntax could run a command.
var shellSafe = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`^[\pL\pN][\pL\pN._@:+-]*$`) })

// nameSource returns tab completion candidates, such as job IDs or worker names. Each
// candidate comes with a description.
type nameSource func(context.Context, *places) ([]cobra.Completion, error)

// jobFilters maps a command's name to a filter for the jobs that tab completion offers. For a command without an
// entry, all jobs are offered.
var jobFilters = map[string]func(*pb.Job) bool{
	"cancel": isLive,
	"pause":  func(job *pb.Job) bool { return isLive(job) && !job.GetPaused() },
	"resume": func(job *pb.Job) bool { return isLive(job) && job.GetPaused() },
	"retry":  (*pb.Job).GetRetriable,
	"rm":     func(job *pb.Job) bool { return !isLive(job) },
}

func isLive(job *pb.Job) bool { return !api.Ended(job.GetState()) }

// addCompletions sets up tab completion for the arguments of cmd and its subcommands. The first
// placeholder in a command's usage line selects the candidates. The placeholder ID selects job IDs, and
// NAME selects worker names.
func (a *app) addCompletions(cmd *cobra.Command) {
	for _, sub := range cmd.Commands() {
		a.addCompletions(sub)
	}
	_, arguments, _ := strings.Cut(cmd.Use, " ")
	first, _, _ := strings.Cut(arguments, " ")
	var source nameSource
	switch name := strings.Trim(first, "[…]"); {
	case name == "ID":
		source = jobIDs(jobFilters[cmd.Name()])
	case cmd.Name() == "unban":
		source = ofCluster(bannedNames)
	case name == "NAME", name == "NAME|HOST":
		source = ofCluster(workerNames)
	}
	repeats := strings.Contains(first, "…")
	takesFiles := strings.Contains(arguments, "file")
	cmd.ValidArgsFunction = func(cmd *cobra.Command, args []string, typed string) ([]cobra.Completion, cobra.ShellCompDirective) {
		switch {
		case source != nil && (len(args) == 0 || repeats):
			return a.completeNames(cmd, source, args, typed)
		case arguments == "", source != nil && !takesFiles:
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return nil, cobra.ShellCompDirectiveDefault
	}
}

// completeNames fetches candidates for tab completion, and returns those that start with the typed
// text. It leaves out names that are already in args or are unsafe in a shell. Errors are ignored,
// because printing one would garble the line that the user is typing.
func (a *app) completeNames(
	cmd *cobra.Command, source nameSource, args []string, typed string,
) ([]cobra.Completion, cobra.ShellCompDirective) {
	const directive = cobra.ShellCompDirectiveNoFileComp | cobra.ShellCompDirectiveKeepOrder
	names, err := a.fetchNames(cmd, source)
	if err != nil {
		return nil, directive
	}
	names = slices.DeleteFunc(names, func(c cobra.Completion) bool {
		name, _, _ := strings.Cut(c, "\t")
		return !shellSafe().MatchString(name) || !strings.HasPrefix(name, typed) || slices.Contains(args, name)
	})
	return names[:min(len(names), maxCompletions)], directive
}

// fetchNames calls a nameSource to get candidates for tab completion. It first loads cmd's settings, to find the
// coordinator that cmd would use.
func (a *app) fetchNames(cmd *cobra.Command, source nameSource) ([]cobra.Completion, error) {
	if err := a.loadSettings(cmd); err != nil {
		return nil, err
	}
	// Connecting may renew the certificate from `millrace login`. Hide any warnings about that.
	a.level = slog.LevelError
	ctx, cancel := context.WithTimeout(cmd.Context(), completeWithin)
	defer cancel()
	p, err := a.openPlaces(ctx, cmd)
	if err != nil {
		return nil, err
	}
	defer p.close()
	return source(ctx, p)
}

// jobIDs returns a nameSource that lists job IDs, newest first.
// The given filter selects the jobs; a nil filter selects all jobs.
func jobIDs(filter func(*pb.Job) bool) nameSource {
	return func(ctx context.Context, p *places) (ids []cobra.Completion, err error) {
		// Ignore errors, because a partial list, such as only the local jobs, is still useful.
		jobs, _, _ := p.list(ctx, &pb.ListJobsRequest{PageSize: maxListed, AllowStale: true})
		for _, job := range jobs {
			if filter == nil || filter(job) {
				ids = append(ids, described(job.GetId(), view.JobState(job)+" "+job.GetName()))
			}
		}
		return ids, nil
	}
}

// ofCluster returns a nameSource that asks the cluster for its candidates.
func ofCluster(ask func(context.Context, *connection) ([]cobra.Completion, error)) nameSource {
	return func(ctx context.Context, p *places) ([]cobra.Completion, error) {
		conn, err := p.cluster(ctx)
		if err != nil {
			return nil, err
		}
		return ask(ctx, conn)
	}
}

func workerNames(ctx context.Context, conn *connection) (names []cobra.Completion, err error) {
	workers, err := conn.AllowStale().Workers(ctx)
	for _, w := range view.Living(workers) {
		names = append(names, described(w.GetName(), jobspec.ShortName(w.GetState())+" "+view.Labels(w.GetLabels())))
	}
	return names, err
}

func bannedNames(ctx context.Context, conn *connection) ([]cobra.Completion, error) {
	names, err := conn.Bans(ctx)
	for i, name := range names {
		names[i] = described(name, "banned")
	}
	return names, err
}

// described returns a tab completion candidate that has a description. It replaces control characters
// in the name and the description, because both may come from other users.
func described(name, description string) cobra.Completion {
	return cobra.CompletionWithDesc(view.Plain(name), view.Plain(strings.TrimSpace(description)))
}
