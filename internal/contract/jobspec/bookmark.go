package jobspec

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/endpoint"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// HasBookmark reports whether a job continues from its earlier runs.
func HasBookmark(spec *pb.JobSpec) bool {
	if spec.GetFollow() == nil {
		return spec.GetIncremental()
	}
	return !spec.GetSource().GetStdin() && findsBookmark(spec)
}

// findsBookmark reports whether a job has a way to locate its bookmark. It either names the bookmark, or writes to
// an output that can store a marker.
func findsBookmark(spec *pb.JobSpec) bool {
	return spec.GetBookmark() != "" || !GoesToClient(spec.GetSink()) && !endpoint.OutputOf(spec.GetSink()).NoMarker
}

// StartsOver reports whether a job with a bookmark forgets the earlier runs.
func StartsOver(spec *pb.JobSpec) bool {
	return spec.GetStartOver() || IfExistsOf(spec.GetSink()) == pb.IfExists_IF_EXISTS_OVERWRITE
}

// SameBookmark reports whether two jobs of the same user appear to share a bookmark. The result serves only as an
// optimization, and is wrongly false if the output has moved. In that case, one of the two jobs is refused when it
// commits.
func SameBookmark(a, b *workpb.JobIdentity) bool {
	return a.GetBookmarkHash() != 0 && a.GetBookmarkHash() == b.GetBookmarkHash()
}

// Continues reports whether a new job should first retry an earlier job, which failed after finishing some
// batches. It returns false if the new job overwrites the output, or if the result goes to a client, because a
// retry would then be pointless.
func Continues(earlier, job *workpb.JobIdentity) bool {
	adds := job.GetIncremental() && job.GetOutputHash() != 0 && !job.GetOverwritesOutput()
	return adds && SameBookmark(earlier, job) && len(Compare(earlier, job)) == 0
}

// FailedPermanently reports whether a retried earlier job (see Continues) has failed permanently, because its input, its
// bookmark or its staged output has changed. The new job then runs in its place.
func FailedPermanently(class pb.OutcomeClass) bool {
	return class == pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING || class == pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE
}

// incremental rejects the inputs and outputs that an incremental job can't use.
func (c *checker) incremental(spec *pb.JobSpec) {
	if !spec.GetIncremental() {
		return
	}
	s := spec.GetSource()
	stages := spec.GetStages()
	knowsValues := len(stages) > 0 && InvocationsOf(spec, stages[0]) == InvocationsPerRecord
	isInline := len(s.GetRecords()) > 0 || s.GetRange() != nil
	if isInline || s.GetStdin() && !knowsValues {
		c.add("incremental", "can't tell what is new in standard input, inline records or a range", "name files, a folder, a pattern or a topic")
	}
	if IfExistsOf(spec.GetSink()) == pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS {
		c.add("sink.files.if_exists", "would delete rows that earlier incremental runs have added", "leave it out; each run adds to the partitions")
	}
}

func (c *checker) ifChanged(spec *pb.JobSpec) {
	const at = "if_changed"
	choices := spec.GetIfChanged()
	isUnknown := func(choice pb.IfChanged) bool { return choice == 0 || pb.IfChanged_name[int32(choice)] == "" }
	adds := slices.Contains(choices, pb.IfChanged_IF_CHANGED_ADD)
	skips := slices.Contains(choices, pb.IfChanged_IF_CHANGED_SKIP)
	replaces := slices.Contains(choices, pb.IfChanged_IF_CHANGED_REPLACE)
	switch {
	case slices.ContainsFunc(choices, isUnknown):
		c.add(at, "has an unknown value", "keep, replace, add or skip")
	case adds && skips:
		c.add(at, "has both add and skip", "choose one")
	case replaces && (adds || skips):
		c.add(at, "has replace together with add or skip", "choose one")
	case (adds || skips || replaces) && spec.GetFollow() != nil:
		c.add(at, "can only be keep in a stream", "a stream reads a changed file as a new one")
	}
}

// bookmark rejects a job that needs a bookmark but has no way to locate one. Only CheckSubmitted applies this
// rule, because a job file may leave it to the command line to name the bookmark.
func (c *checker) bookmark(spec *pb.JobSpec) {
	const lacksName = "needs a name for the runs, because this output can't hold their marker"
	const addName = "add --key NAME, or write to a folder, a table or a topic"
	for _, option := range []presence{
		{"incremental", spec.GetIncremental()}, {"bookmark", spec.GetBookmark() != ""},
		{"if_changed", len(spec.GetIfChanged()) > 0}, {"start_over", spec.GetStartOver()},
	} {
		switch {
		case !option.set:
			continue
		case spec.GetFollow() != nil && spec.GetSource().GetStdin():
			c.add(option.field, "can't be used with a stream that reads a pipe", "leave it out; a pipe can't be read again")
		case !findsBookmark(spec) && (spec.GetIncremental() || spec.GetFollow() != nil):
			c.add(option.field, lacksName, addName)
		}
		return
	}
}
