package cli

import (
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
	switch {
	case len(spec.GetStages()) > 1 || jobspec.RunsOf(spec, stage) == jobspec.RunsPerBatch:
		return usage("--dry-run needs one --command with {}, ::: or --each-line: for other jobs, --explain shows the plan")
	case jobspec.HasShell(stage.GetCommandOptions()):
		return usage(`--dry-run can't expand a script, because its values are variables: to see them in place, leave out --shell and write --command "echo 'SCRIPT'"`)
	}
	if o.Incremental {
		o.DryRunOf = proto.CloneOf(spec)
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

// shellQuoted returns a text as one word of a shell command.
func shellQuoted(text string) string { return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'" }
