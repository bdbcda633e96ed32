package jobflags

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// IfChangedFlag is the name of the flag --if-changed, which tells a job how to handle changes since an earlier run.
const IfChangedFlag = "if-changed"

// addIncrementalFlags adds --incremental and --if-changed. The values of --if-changed are stored in the spec, except
// for "restart", which only concerns the client.
func (f *Flags) addIncrementalFlags() {
	f.addFieldFlag("incremental", "incremental", "read only the input that is new since the earlier runs, and add to their output")

	enum := pb.IfChanged(0).Descriptor()
	names := append(jobspec.EnumShortNames(enum), "restart")
	var choices []any
	const usage = "what to do if something has changed since the previous run. For a changed query, keep retains the earlier work. For changed files, choose replace, add or skip. " +
		"For a table, skip ignores updates and deletes. For an unfinished run on this machine, restart starts over (repeatable)"
	addRepeatableFlag(f, IfChangedFlag, "if_changed", "action", usage, func(s string) ([]any, error) {
		for name := range strings.SplitSeq(s, ",") {
			if !slices.Contains(names, name) {
				return nil, fmt.Errorf("%q is not one of %s", name, strings.Join(names, ", "))
			}
			if choice, isField := jobspec.ParseEnum(enum, name); !isField {
				f.restartsIfChanged = true
			} else if !slices.Contains(choices, any(choice)) {
				choices = append(choices, choice)
			}
		}
		return choices, nil
	})

	// This can't fail, because the flag has no completion yet.
	_ = f.cmd.RegisterFlagCompletionFunc(IfChangedFlag, cobra.FixedCompletions(names, cobra.ShellCompDirectiveNoFileComp))
}

// isIncrementalOrStream reports whether a job is incremental or a stream. Only such jobs can have a bookmark.
func isIncrementalOrStream(spec *pb.JobSpec) bool {
	return spec.GetIncremental() || spec.GetFollow() != nil
}

// resolveIfChanged separates the two purposes of --if-changed. For a job with a bookmark, "keep" stays in the spec. For
// any other job it tells a local run how to resume, as "restart" always does, and so it moves to job.IfChanged.
func (f *Flags) resolveIfChanged(job *Job) {
	onlyKeeps := slices.Equal(job.Spec.GetIfChanged(), []pb.IfChanged{pb.IfChanged_IF_CHANGED_KEEP})
	if f.restartsIfChanged {
		job.IfChanged = "restart"
	} else if onlyKeeps && !isIncrementalOrStream(job.Spec) {
		job.IfChanged = "keep"
		job.Spec.IfChanged = nil
	}
}

// UseKeyAsBookmarkName interprets --key, and returns the job's idempotency key. For a job that can't have a bookmark,
// that is the key itself. Otherwise the result is "", and the key names the bookmark instead, unless it is temporary.
// If nothing else names the bookmark, it is named after the job's output file.
func (j *Job) UseKeyAsBookmarkName(key string, isTemporary bool) string {
	if !isIncrementalOrStream(j.Spec) {
		return key
	}
	if key != "" && !isTemporary {
		j.Spec.Bookmark = key
	}
	if j.Spec.GetBookmark() == "" && j.OutputFile != "" {
		j.Spec.Bookmark = output.BookmarkName(j.OutputFile)
	}
	return ""
}
