package cli

import (
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/placeholder"
)

// printWords is a shell script that prints its arguments as a command line, with quotes where needed.
const printWords = `space=
for word do
	case $word in ''|*[!A-Za-z0-9_./:=,@%+-]*)
		rest=$word word=
		while after=${rest#*\'}; [ "$after" != "$rest" ]; do
			word=$word${rest%%\'*}"'\''" rest=$after
		done
		word="'$word$rest'"
	esac
	printf %s "$space$word"
	space=' '
done
echo`

// makeDryRun changes a job so that it prints its commands to standard output. The job then runs none of
// them, and leaves the outputs and the saved progress of real runs alone.
func makeDryRun(job *newJob, o *runOptions) error {
	spec, stage := job.Spec, job.Spec.GetStages()[0]
	hasCommands := slices.ContainsFunc(jobspec.Stages(spec), func(s *pb.Stage) bool { return jobspec.RunsOf(spec, s) != jobspec.RunsPerBatch })
	switch {
	case !hasCommands && (spec.GetFollow() != nil || spec.GetSink().GetWebhook() != nil):
		printResults(job, o)
		return nil
	case len(spec.GetStages()) > 1 || jobspec.RunsOf(spec, stage) == jobspec.RunsPerBatch:
		return usage("--dry-run needs a stream, a webhook, or one --command with {}, ::: or --each-line: for other jobs, --explain shows the plan")
	case jobspec.HasShell(stage.GetCommandOptions()):
		return usage(`--dry-run can't expand a script, because its values are variables: to see them in place, leave out --shell and write --command "echo 'SCRIPT'"`)
	}
	if spec.GetFollow() != nil {
		printResults(job, o)
	}
	if spec.GetIncremental() {
		o.DryRunOf = proto.CloneOf(spec)
		if to := spec.GetSink(); !jobspec.GoesToClient(to) && to.GetWebhook() == nil {
			spec.Bookmark = placeholder.DryRun // a printed result needs a name, but the planner opens the real job's bookmark
		}
	} else {
		o.Store = ""
	}
	spec.Stages = []*pb.Stage{{
		Reads:          stage.GetReads(),
		Processor:      &pb.Stage_Command{Command: "sh -c " + shellQuoted(printWords) + " " + placeholder.DryRun + " " + stage.GetCommand()},
		CommandOptions: &pb.CommandOptions{EachLine: stage.GetCommandOptions().GetEachLine()},
	}}
	spec.Sink, spec.Limits, spec.Delay = nil, nil, nil
	if spec.Batch != nil {
		spec.Batch.Partitions = 0 // they belong to the output
	}
	job.report = reportOptions{quiet: true, explain: job.report.explain}
	o.Key, o.IfChanged, o.Keep = "", "", 0
	return nil
}

// printResults makes a stream, or a job with a webhook, print what it would write.
func printResults(job *newJob, o *runOptions) {
	spec := job.Spec
	if spec.GetSink().GetWebhook() == nil {
		spec.Sink, job.report.file, job.report.overwrite = nil, "", false
	}
	if !spec.GetIncremental() {
		spec.Bookmark, spec.IfChanged, spec.StartOver, o.Store = "", nil, false, ""
	}
	spec.Delay, o.Key, o.PrintsResults = nil, "", true
}

// shellQuoted returns a text as one word of a shell command.
func shellQuoted(text string) string { return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'" }
