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
	// completionTimeout is how long tab completion waits for the coordinator's answer.
	completionTimeout = 2 * time.Second
	// maxCompletions is the maximum number of names that tab completion offers.
	maxCompletions = 200
)

// shellSafeNamePattern matches the names that are safe to offer in tab completion. Names are untrusted: for
// example, a worker chooses its own name. Bash inserts the common prefix of several names without
// quotes, and evaluates the line at the next Tab. So a name with shell syntax could run a command.
var shellSafeNamePattern = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`^[\pL\pN][\pL\pN._@:+-]*$`) })

// completionSource returns tab completion candidates, such as job IDs or worker names. Each
// candidate comes with a description.
type completionSource func(context.Context, *jobLocator) ([]cobra.Completion, error)

// completionJobFilters maps a command's name to a filter for the jobs that tab completion offers. For a command without
// an entry, all jobs are offered.
var completionJobFilters = map[string]func(*pb.Job) bool{
	"cancel": isUnfinished,
	"pause":  func(job *pb.Job) bool { return isUnfinished(job) && !job.GetPaused() },
	"resume": func(job *pb.Job) bool { return isUnfinished(job) && job.GetPaused() },
	"retry":  (*pb.Job).GetRetriable,
	"rm":     func(job *pb.Job) bool { return !isUnfinished(job) },
}

func isUnfinished(job *pb.Job) bool { return !api.Ended(job.GetState()) }

// addArgCompletions sets up tab completion for the arguments of cmd and its subcommands. The first
// placeholder in a command's usage line selects the candidates. The placeholder ID selects job IDs, and
// NAME selects worker names.
func (a *app) addArgCompletions(cmd *cobra.Command) {
	for _, sub := range cmd.Commands() {
		a.addArgCompletions(sub)
	}

	_, arguments, _ := strings.Cut(cmd.Use, " ")
	first, _, _ := strings.Cut(arguments, " ")
	var source completionSource
	switch name := strings.Trim(first, "[…]"); {
	case name == "ID":
		source = jobIDCompletionSource(completionJobFilters[cmd.Name()])
	case cmd.Name() == "unban":
		source = clusterCompletionSource(bannedNameCompletions)
	case name == "NAME", name == "NAME|HOST":
		source = clusterCompletionSource(workerNameCompletions)
	}

	repeats := strings.Contains(first, "…")
	takesFiles := strings.Contains(arguments, "file")
	cmd.ValidArgsFunction = func(cmd *cobra.Command, args []string, typed string) ([]cobra.Completion, cobra.ShellCompDirective) {
		switch {
		case source != nil && (len(args) == 0 || repeats):
			return a.completeArgument(cmd, source, args, typed)
		case arguments == "", source != nil && !takesFiles:
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return nil, cobra.ShellCompDirectiveDefault
	}
}

// completeArgument fetches candidates for tab completion, and returns those that start with the typed
// text. It leaves out names that are already in args or are unsafe in a shell. Errors are ignored,
// because printing one would garble the line that the user is typing.
func (a *app) completeArgument(
	cmd *cobra.Command, source completionSource, args []string, typed string,
) ([]cobra.Completion, cobra.ShellCompDirective) {
	const directive = cobra.ShellCompDirectiveNoFileComp | cobra.ShellCompDirectiveKeepOrder
	names, err := a.fetchCompletions(cmd, source)
	if err != nil {
		return nil, directive
	}

	names = slices.DeleteFunc(names, func(c cobra.Completion) bool {
		name, _, _ := strings.Cut(c, "\t")
		return !shellSafeNamePattern().MatchString(name) || !strings.HasPrefix(name, typed) || slices.Contains(args, name)
	})
	return names[:min(len(names), maxCompletions)], directive
}

// fetchCompletions calls a completionSource to get candidates for tab completion. It first loads cmd's settings, to
// find the coordinator that cmd would use.
func (a *app) fetchCompletions(cmd *cobra.Command, source completionSource) ([]cobra.Completion, error) {
	if err := a.loadSettings(cmd); err != nil {
		return nil, err
	}
	// Connecting may renew the certificate from `millrace login`. Hide any warnings about that.
	a.minLogLevel = slog.LevelError

	ctx, cancel := context.WithTimeout(cmd.Context(), completionTimeout)
	defer cancel()
	locator, err := a.openJobLocator(ctx, cmd)
	if err != nil {
		return nil, err
	}
	defer locator.close()
	return source(ctx, locator)
}

// jobIDCompletionSource returns a completionSource that lists job IDs, newest first.
// The given filter selects the jobs; a nil filter selects all jobs.
func jobIDCompletionSource(filter func(*pb.Job) bool) completionSource {
	return func(ctx context.Context, locator *jobLocator) (ids []cobra.Completion, err error) {
		// Ignore errors, because a partial list, such as only the local jobs, is still useful.
		jobs, _, _ := locator.listJobs(ctx, &pb.ListJobsRequest{PageSize: maxJobsPerPage, AllowStale: true})
		for _, job := range jobs {
			if filter == nil || filter(job) {
				ids = append(ids, newCompletion(job.GetId(), view.JobStateName(job)+" "+job.GetName()))
			}
		}
		return ids, nil
	}
}

// clusterCompletionSource returns a completionSource that asks the cluster for its candidates.
func clusterCompletionSource(fetch func(context.Context, *connection) ([]cobra.Completion, error)) completionSource {
	return func(ctx context.Context, locator *jobLocator) ([]cobra.Completion, error) {
		conn, err := locator.connectToCluster(ctx)
		if err != nil {
			return nil, err
		}
		return fetch(ctx, conn)
	}
}

func workerNameCompletions(ctx context.Context, conn *connection) (names []cobra.Completion, err error) {
	workers, err := conn.AllowStale().Workers(ctx)
	for _, w := range view.LiveWorkers(workers) {
		names = append(names, newCompletion(w.GetName(), jobspec.EnumShortName(w.GetState())+" "+view.FormatLabels(w.GetLabels())))
	}
	return names, err
}

func bannedNameCompletions(ctx context.Context, conn *connection) ([]cobra.Completion, error) {
	names, err := conn.Bans(ctx)
	for i, name := range names {
		names[i] = newCompletion(name, "banned")
	}
	return names, err
}

// newCompletion returns a tab completion candidate that has a description. It replaces control characters
// in the name and the description, because both may come from other users.
func newCompletion(name, description string) cobra.Completion {
	return cobra.CompletionWithDesc(view.Sanitize(name), view.Sanitize(strings.TrimSpace(description)))
}
