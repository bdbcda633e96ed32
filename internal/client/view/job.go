package view

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
)

// JobStateName returns a job's state as one word: "uploading", "paused", or the short name of a pb.JobState.
func JobStateName(job *pb.Job) string {
	if job.GetUploading() {
		return "uploading"
	}
	if job.GetPaused() && !api.Ended(job.GetState()) {
		return "paused"
	}
	return jobspec.EnumShortName(job.GetState())
}

// FailureSubject returns the subject for a message about a job's failure: "the job", or "the retry" if a retry has
// failed.
func FailureSubject(job *pb.Job) string {
	if job.GetHasEarlierResult() {
		return "the retry"
	}
	return "the job"
}

// MatchesFilter reports whether a job matches the filter of a list request. Callers use it when no coordinator is
// available to apply the filter.
func MatchesFilter(f *pb.ListJobsRequest, job *pb.Job) bool {
	switch ended := api.Ended(job.GetState()); {
	case f.Live && ended, f.Ended && !ended,
		f.State != pb.JobState_JOB_STATE_UNSPECIFIED && f.State != job.GetState(),
		f.User != "" && f.User != job.GetUser(),
		f.WithBadRecords && job.GetStats().GetCounters().GetRecordsSkipped() == 0:
		return false
	}
	search := strings.ToLower(f.Search)
	return search == JobStateName(job) || strings.Contains(strings.ToLower(job.GetId()+"\n"+job.GetTitle()+"\n"+job.GetUser()), search)
}

// JobTable returns a table with one row for each job. Submission times are shown relative to now, such
// as "3h ago".
func JobTable(jobs []*pb.Job, now time.Time) *Table {
	t := &Table{Columns: []Column{
		{Title: "ID"}, {Title: "NAME", OmitRank: 2}, {Title: "USER", OmitRank: 6}, {Title: "STATE"}, {Title: "DONE", AlignRight: true},
		{Title: "BATCHES", OmitRank: 4, AlignRight: true}, {Title: "RECORDS", OmitRank: 5, AlignRight: true},
		{Title: "RETRIES", OmitRank: 7, AlignRight: true}, {Title: "TIME", OmitRank: 3, AlignRight: true}, {Title: "SUBMITTED", OmitRank: 8},
	}}
	for _, job := range jobs {
		// Another user's job may have no statistics.
		batches := "-"
		records := "-"
		retries := "-"
		elapsed := "-"
		stats := job.GetStats()
		if stats != nil {
			batches = FormatInt(stats.GetBatchesDone())
			records = FormatInt(stats.GetCounters().GetRecordsIn())
			if job.GetFollows() { // the counters of a stream wait for its next checkpoint
				records = FormatInt(ItemProgress(stats).GetDone())
			}
			retries = FormatRetryCount(stats)
			elapsed = FormatDuration(stats.GetElapsed().AsDuration())
		}

		t.AddRow(job.GetId(), cmp.Or(job.GetName(), job.GetTitle()), job.GetUser(), JobStateName(job), cmp.Or(FormatPercentDone(job), "-"),
			batches, records, retries, elapsed, formatTimeAgo(job.GetSubmitted().AsTime(), now))
	}
	return t
}

// JobTableWithLocation is like JobTable, with an extra last column that says where each job is.
func JobTableWithLocation(jobs []*pb.Job, isLocal func(id string) bool, now time.Time) *Table {
	t := JobTable(jobs, now)
	t.Columns = append(t.Columns, Column{Title: "WHERE"})
	for i, job := range jobs {
		t.Rows[i] = append(t.Rows[i], locationName(isLocal(job.GetId())))
	}
	return t
}

func locationName(isLocal bool) string {
	if isLocal {
		return "local"
	}
	return "cluster"
}

// BookmarkTable returns the table of `millrace list --bookmarks`.
func BookmarkTable(local, ofCluster []*pb.Bookmark, now time.Time) *Table {
	t := &Table{Columns: []Column{
		{Title: "ID"}, {Title: "KEY"}, {Title: "OUTPUT"}, {Title: "USER", OmitRank: 4}, {Title: "COMMITS", OmitRank: 3, AlignRight: true},
		{Title: "SIZE", OmitRank: 5, AlignRight: true}, {Title: "UPDATED"}, {Title: "TO RETRY", OmitRank: 2}, {Title: "WHERE"},
	}}
	for i, b := range slices.Concat(local, ofCluster) {
		updated := "-"
		if b.GetUnreadable() {
			updated = "unreadable"
		} else if b.GetUpdated() != nil {
			updated = formatTimeAgo(b.GetUpdated().AsTime(), now)
		}
		t.AddRow(b.GetId(), cmp.Or(b.GetName(), "-"), cmp.Or(b.GetOutput(), "-"), b.GetUser(),
			FormatInt(int64(b.GetCommits())), FormatBytes(b.GetSizeBytes()),
			updated, cmp.Or(strings.Join(b.GetKeptJobs(), ","), "-"), locationName(i < len(local)))
	}
	return t
}

// formatTimeAgo formats the duration now.Sub(at) in the largest unit that fits, such as "3h ago".
func formatTimeAgo(at, now time.Time) string {
	d := max(now.Sub(at), 0)
	switch {
	case d < time.Minute:
		return fmt.Sprintf("%ds ago", d/time.Second)
	case d < time.Hour:
		return fmt.Sprintf("%dm ago", d/time.Minute)
	case d < 24*time.Hour:
		return fmt.Sprintf("%dh ago", d/time.Hour)
	}
	return fmt.Sprintf("%dd ago", d/(24*time.Hour))
}

// FormatJob returns labelled lines with a job's name, state, progress and other details. The lines say
// why the job is waiting, unless the job is a stream that reports a status of its own.
func FormatJob(job *pb.Job, key string, waitReasons []string) string {
	stats := job.GetStats()
	counters := stats.GetCounters()
	var b strings.Builder
	line := func(name, text string) { writeLabelledLine(&b, name, text) }

	line("job", job.GetId())
	line("name", job.GetName())
	line("key", key)
	line("user", job.GetUser())
	state := JobStateName(job)
	if IsWaiting(job) {
		state += " (waiting)"
	}
	line("state", state)
	for _, reason := range waitReasons {
		if stats.GetStatus() == "" {
			line("waits", reason)
		}
	}

	line("submitted", job.GetSubmitted().AsTime().Local().Format(time.DateTime))
	if job.GetFinishBy() != nil {
		line("finish by", job.GetFinishBy().AsTime().Local().Format(time.DateTime))
	}
	if job.GetEnded() != nil {
		line("ended", job.GetEnded().AsTime().Local().Format(time.DateTime))
	}
	line("time", formatElapsedAndRemaining(stats))

	if percent := FormatPercentDone(job); percent != "" {
		line("input", percent+" done: "+formatInputProgress(stats))
		line("batches", formatBatchCounts(stats))
	} else if job.GetFollows() {
		line("input", FormatItemProgress(stats))
	}
	line("repeated", formatRepeatedRecords(stats))
	line("retrying", stats.GetRetrying())
	writeSlowReasons(&b, stats)
	if p := cmp.Or(stats.GetPrograms()...); p.GetAwaitedChild() != "" {
		line("child", note.ChildAwaited.New("input", cmp.Or(p.GetInput(), "a batch"), "child", p.GetAwaitedChild()).GetText())
	}

	line("stream", stats.GetStatus())
	line("limit", FormatStreamBottleneck(stats))
	line("scaled", formatSlotChange(stats.GetStream().GetSlotChange()))
	line("left out", formatDroppedRecords(stats.GetStream()))
	line("slots", FormatSlotTime(stats.GetSlotTime()))

	line("speed", formatSpeedAndBatches(stats))
	if stats.GetBatchesDone() > 0 {
		line("output", fmt.Sprintf("%s, %s", FormatCount(counters.GetRecordsOut(), "record", "records"), FormatBytes(counters.GetBytesOut())))
	}

	var counted []string
	for _, name := range slices.Sorted(maps.Keys(counters.GetCustom())) {
		counted = append(counted, name+" "+FormatInt(counters.GetCustom()[name]))
	}
	line("counted", strings.Join(counted, ", "))

	line("result", formatResultRetention(job))
	for _, note := range job.GetNotes() {
		line("note", note.GetText())
	}
	return b.String()
}

// writeLabelledLine writes a line with a label and a text. It writes nothing if the text is empty.
func writeLabelledLine(to io.Writer, label, text string) {
	if text != "" {
		fmt.Fprintf(to, "%-10s%s\n", label, strings.ReplaceAll(SanitizeNote(text), "\n", "\n          "))
	}
}

func formatElapsedAndRemaining(stats *pb.JobStats) string {
	text := FormatDuration(stats.GetElapsed().AsDuration())
	if left, isKnown := TimeLeft(stats, 0); isKnown {
		text += ", " + left.String() + " left"
	}
	return text
}

// formatSpeedAndBatches returns a job's speed, followed by a description of the batches that read its input, as in "200
// records/s; 50 records/s per batch, batches of 100 records, delay 500ms". It omits what is unknown.
func formatSpeedAndBatches(stats *pb.JobStats) string {
	if stats.GetBatchRecords() == 0 {
		return FormatSpeed(stats)
	}

	text := fmt.Sprintf("%s records/s per batch, batches of %s", FormatCompact(stats.GetRecordsPerSecond()),
		FormatCount(int64(math.Round(stats.GetBatchRecords())), "record", "records"))
	if delay := stats.GetDelayTime(); delay != nil {
		text += ", delay " + FormatDuration(delay.AsDuration())
	}
	return strings.TrimPrefix(FormatSpeed(stats)+"; "+text, "; ")
}

// formatBatchCounts formats a job's batch counts, such as "12 done, 2 running, 1 retried".
func formatBatchCounts(stats *pb.JobStats) string {
	text := FormatInt(stats.GetBatchesDone()) + " done"
	for _, more := range []struct {
		n    int64
		what string
	}{
		{stats.GetBatchesRunning(), "running"}, {stats.GetRetries(), "retried"},
		{stats.GetWasted(), "discarded"},
	} {
		if more.n > 0 {
			text += ", " + FormatInt(more.n) + " " + more.what
		}
	}
	return text
}

// formatResultRetention gives the expiry time and the size of a finished job's result. It returns "" if the cluster
// keeps no result for the job.
func formatResultRetention(job *pb.Job) string {
	if awaitsRetry := job.GetFollows() && job.GetRetriable() && job.GetExpires() == nil; awaitsRetry {
		return "its checkpoint is kept until millrace retry continues it, or millrace rm removes it"
	}
	if !job.GetKept() || !api.HasResult(job) {
		return ""
	}

	text := "kept"
	if job.GetFollows() {
		text = "the unconfirmed part is kept"
	}
	if job.GetExpires() != nil {
		text += " until " + job.GetExpires().AsTime().Local().Format(time.DateTime)
	}
	if n := job.GetResultBytes(); n > 0 {
		text += ", " + FormatBytes(n) + " (without uploads and dead letters)"
	}
	return text
}

// FormatSlotTime lists how much worker time a job spent in each category, as in "3s useful, 1s retried".
// It omits categories with less than a millisecond.
func FormatSlotTime(t *pb.SlotTime) string {
	var uses []string
	for _, part := range []struct {
		name string
		time *durationpb.Duration
	}{
		{"useful", t.GetUseful()}, {"loading code", t.GetLoading()}, {"waiting for the network", t.GetLink()},
		{"retried", t.GetRetried()}, {"finding bad records", t.GetBisected()},
		{"lost to faster attempts", t.GetSpeculated()}, {"discarded", t.GetRefused()}, {"idle", t.GetIdle()},
	} {
		if d := part.time.AsDuration(); d >= time.Millisecond {
			uses = append(uses, FormatDuration(d)+" "+part.name)
		}
	}
	return strings.Join(uses, ", ")
}

// WriteLogEntry writes the text that a job's program printed to standard error. Each line starts with
// the worker's name, the batch's number and, if there is one, the item.
func WriteLogEntry(to io.Writer, e *pb.LogEntry) error {
	origin := fmt.Sprintf("%s batch %d", Sanitize(e.GetWorker()), e.GetBatch())
	if e.GetItem() != "" {
		origin += " [" + Sanitize(e.GetItem()) + "]"
	}

	for line := range strings.Lines(e.GetText()) {
		text := SanitizeLines(strings.TrimSuffix(line, "\n"))
		if _, err := fmt.Fprintf(to, "%s: %s\n", origin, text); err != nil {
			return err
		}
	}
	return nil
}
