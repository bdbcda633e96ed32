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

// resolveIfChanged sets job.IfChanged to "restart" or "keep" if --if-changed is meant for a local run that continues
// an unfinished job. It then removes "keep" from the job's spec.
func (f *Flags) resolveIfChanged(job *Job) {
	onlyKeeps := slices.Equal(job.Spec.GetIfChanged(), []pb.IfChanged{pb.IfChanged_IF_CHANGED_KEEP})
	if f.restartsIfChanged {
		job.IfChanged = "restart"
	} else if onlyKeeps && !isIncrementalOrStream(job.Spec) {
		job.IfChanged = "keep"
		job.Spec.IfChanged = nil
	}
}

// UseKeyAsBookmarkName handles the value of --key. If the job can have a bookmark, UseKeyAsBookmarkName uses the key as the bookmark's name,
// and returns "". For any other job, it returns the key unchanged. A temporary key is never used as a bookmark's
// name. If nothing else names the bookmark, it is named after the job's output file.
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
