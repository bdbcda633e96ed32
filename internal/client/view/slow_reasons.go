package view

import (
	"fmt"
	"io"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
)

const (
	// slowJobThreshold is how long a job must run before its summary explains why it was slow.
	slowJobThreshold = 10 * time.Second
	// maxSlowJobsShown is the maximum number of slow jobs that the cluster's overview explains.
	maxSlowJobsShown = 3
)

// writeSlowReasons writes labelled lines that say why a job is slow. If no reason is known, it lists the long-running
// batches.
func writeSlowReasons(to io.Writer, stats *pb.JobStats) {
	for _, r := range stats.GetReasons() {
		writeLabelledLine(to, "slow", r.GetFinding())
		writeLabelledLine(to, "", r.GetAdvice())
	}
	if len(stats.GetReasons()) == 0 && len(stats.GetSlow()) > 0 {
		for _, batch := range stats.GetSlow() {
			writeLabelledLine(to, "slow", FormatSlowBatch(batch))
		}
		writeLabelledLine(to, "", note.HungWorkAdvice)
	}
}

// formatSlowSummary says why an ended job was slow. It returns "" for a failed job, whose error is shown instead.
func formatSlowSummary(job *pb.Job) (text string) {
	if job.GetStats().GetElapsed().AsDuration() < slowJobThreshold || job.GetState() == pb.JobState_JOB_STATE_FAILED {
		return ""
	}
	for _, r := range job.GetStats().GetReasons() {
		text += fmt.Sprintf("slow: %s\n      %s\n", Sanitize(r.GetFinding()), Sanitize(r.GetAdvice()))
	}
	return text
}

// slowFindingsAndAdvice explains why a job is or was slow. For each reason, it returns the finding and the advice.
func slowFindingsAndAdvice(job *pb.Job) (sentences []string) {
	for _, r := range job.GetStats().GetReasons() {
		sentences = append(sentences, r.GetFinding(), r.GetAdvice())
	}
	return sentences
}

// formatSlowJobs returns one line for each slow job, up to maxSlowJobsShown. The line gives the first reason why the
// job is slow. Lines are truncated to width, unless that is 0.
func formatSlowJobs(jobs []*pb.Job, width int) (lines []string) {
	for _, job := range jobs {
		reasons := job.GetStats().GetReasons()
		if len(reasons) == 0 || len(lines) == maxSlowJobsShown {
			continue
		}
		line := Sanitize(fmt.Sprintf("%s is slow: %s %s", job.GetId(), reasons[0].GetFinding(), reasons[0].GetAdvice()))
		if width > 0 {
			line = Truncate(line, width)
		}
		lines = append(lines, line+"\n")
	}
	return lines
}
