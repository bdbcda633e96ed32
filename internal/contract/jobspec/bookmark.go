package jobspec

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A bookmark records which input an incremental job or a stream has already processed, so that its next run reads only
// what is new. A run finds its bookmark either by name (--key), or through a marker that earlier runs have stored in
// the output. This file decides which jobs have a bookmark, and validates the options that need one.

// HasBookmark reports whether a job continues from its earlier runs.
func HasBookmark(spec *pb.JobSpec) bool {
	if spec.GetFollow() == nil {
		return spec.GetIncremental()
	}
	return !spec.GetSource().GetStdin() && canLocateBookmark(spec)
}

// canLocateBookmark reports whether a job has a way to locate its bookmark. It either names the bookmark, or writes to
// an output that can store a marker.
func canLocateBookmark(spec *pb.JobSpec) bool {
	if spec.GetBookmark() != "" {
		return true
	}
	return !ResultGoesToClient(spec.GetSink()) && !connectorspec.TraitsForSink(spec.GetSink()).CannotStoreBookmarkID
}

// ResetsBookmark reports whether a job with a bookmark forgets the earlier runs.
func ResetsBookmark(spec *pb.JobSpec) bool {
	return spec.GetStartOver() || SinkIfExists(spec.GetSink()) == pb.IfExists_IF_EXISTS_OVERWRITE
}

// SameBookmark reports whether two jobs of the same user appear to share a bookmark. The result serves only as an
// optimization, and is wrongly false if the output has moved. In that case, one of the two jobs is refused when it
// commits.
func SameBookmark(a, b *workpb.JobIdentity) bool {
	return a.GetBookmarkHash() != 0 && a.GetBookmarkHash() == b.GetBookmarkHash()
}

// ShouldResumeEarlierRun reports whether a new job should first retry an earlier job, which failed after finishing some
// batches. It returns false if the new job overwrites the output, or if the result goes to a client, because a
// retry would then be pointless.
func ShouldResumeEarlierRun(earlier, job *workpb.JobIdentity) bool {
	appendsToOutput := job.GetIncremental() && job.GetOutputHash() != 0 && !job.GetOverwritesOutput()
	return appendsToOutput && SameBookmark(earlier, job) && len(DifferingOptions(earlier, job)) == 0
}

// FailedPermanently reports whether a retried earlier job (see ShouldResumeEarlierRun) has failed permanently, because
// its input, its bookmark or its staged output has changed. The new job then runs in its place.
func FailedPermanently(class pb.OutcomeClass) bool {
	return class == pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING || class == pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE
}

// checkIncremental rejects the inputs and outputs that an incremental job can't use.
func (c *specChecker) checkIncremental(spec *pb.JobSpec) {
	if !spec.GetIncremental() {
		return
	}

	// Standard input has no positions to remember, but a program that runs per record can remember the values it has
	// seen.
	s := spec.GetSource()
	stages := spec.GetStages()
	tracksItemsByValue := len(stages) > 0 && StageInvocationMode(spec, stages[0]) == InvokePerRecord
	isInline := len(s.GetRecords()) > 0 || s.GetRange() != nil
	if isInline || s.GetStdin() && !tracksItemsByValue {
		c.addError("incremental", "can't tell what is new in standard input, inline records or a range",
			"name files, a folder, a pattern or a topic")
	}

	if SinkIfExists(spec.GetSink()) == pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS {
		c.addError("sink.files.if_exists", "would delete rows that earlier incremental runs have added",
			"leave it out; each run adds to the partitions")
	}
}

// checkIfChanged checks the choices in if_changed. "keep" combines with any other, but add, skip and replace exclude
// each other.
func (c *specChecker) checkIfChanged(spec *pb.JobSpec) {
	const at = "if_changed"
	choices := spec.GetIfChanged()
	isUnknown := func(choice pb.IfChanged) bool { return choice == 0 || pb.IfChanged_name[int32(choice)] == "" }
	adds := slices.Contains(choices, pb.IfChanged_IF_CHANGED_ADD)
	skips := slices.Contains(choices, pb.IfChanged_IF_CHANGED_SKIP)
	replaces := slices.Contains(choices, pb.IfChanged_IF_CHANGED_REPLACE)

	switch {
	case slices.ContainsFunc(choices, isUnknown):
		c.addError(at, "has an unknown value", "keep, replace, add or skip")
	case adds && skips:
		c.addError(at, "has both add and skip", "choose one")
	case replaces && (adds || skips):
		c.addError(at, "has replace together with add or skip", "choose one")
	case (skips || replaces) && spec.GetFollow() != nil:
		c.addError(at, "can only be keep or add in a stream", "a stream reads a changed file as a new one")
	}
}

// checkBookmark rejects a job that needs a bookmark but has no way to locate one. Only CheckSubmitted applies this
// rule, because a job file may leave it to the command line to name the bookmark.
func (c *specChecker) checkBookmark(spec *pb.JobSpec) {
	const lacksName = "needs a name for its bookmark, because this output can't record which runs have written to it"
	const addName = "add --key NAME, or write to a folder, a table or a topic"

	// These are the remedies for replaced part files, which also stop a stream that has no bookmark.
	followsFiles := spec.GetFollow() != nil && len(spec.GetSource().GetFiles()) > 0
	onlyAddsParts := followsFiles && slices.Equal(spec.GetIfChanged(), []pb.IfChanged{pb.IfChanged_IF_CHANGED_ADD})

	// Only the first of these options that is set gets an error, because all would have the same cause.
	for _, option := range []fieldPresence{
		{"incremental", spec.GetIncremental()}, {"bookmark", spec.GetBookmark() != ""},
		{"if_changed", len(spec.GetIfChanged()) > 0 && !onlyAddsParts}, {"start_over", spec.GetStartOver() && !followsFiles},
	} {
		switch {
		case !option.isSet:
			continue
		case spec.GetFollow() != nil && spec.GetSource().GetStdin():
			c.addError(option.path, "can't be used with a stream that reads a pipe or appended input",
				"leave it out; a later job can't read that input again")
		case !canLocateBookmark(spec) && (spec.GetIncremental() || spec.GetFollow() != nil):
			c.addError(option.path, lacksName, addName)
		}
		return
	}
}
