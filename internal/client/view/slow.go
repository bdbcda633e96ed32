package view

import (
	"fmt"
	"io"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
)

const (
	// slowRun is how long a job must run before its summary explains why it was slow.
	slowRun = 10 * time.Second
	// maxSlowJobs is the maximum number of slow jobs that the cluster's overview explains.
	maxSlowJobs = 3
)

// writeSlow writes labelled lines that say why a job is slow. If no reason is known, it lists the long-running
// batches.
func writeSlow(to io.Writer, stats *pb.JobStats) {
	for _, r := range stats.GetReasons() {
		labelled(to, "slow", r.GetFinding())
		labelled(to, "", r.GetAdvice())
	}
	if len(stats.GetReasons()) == 0 {
		for _, batch := range stats.GetSlow() {
			labelled(to, "slow", SlowBatch(batch))
		}
	}
}

// slowSummary says why an ended job was slow. It returns "" for a failed job, whose error is shown instead.
func slowSummary(job *pb.Job) (text string) {
	if job.GetStats().GetElapsed().AsDuration() < slowRun || job.GetState() == pb.JobState_JOB_STATE_FAILED {
		return ""
	}
	for _, r := range job.GetStats().GetReasons() {
		text += fmt.Sprintf("slow: %s\n      %s\n", Plain(r.GetFinding()), Plain(r.GetAdvice()))
	}
	return text
}

// slowSentences explains why a job is or was slow. For each reason, it returns the finding and the advice.
func slowSentences(job *pb.Job) (sentences []string) {
	for _, r := range job.GetStats().GetReasons() {
		sentences = append(sentences, r.GetFinding(), r.GetAdvice())
	}
	return sentences
}

// slowJobs returns one line for each slow job, up to maxSlowJobs. The line gives the first reason why the job is
// slow. Lines are clipped to width, unless that is 0.
func slowJobs(jobs []*pb.Job, width int) (lines []string) {
	for _, job := range jobs {
		reasons := job.GetStats().GetReasons()
		if len(reasons) == 0 || len(lines) == maxSlowJobs {
			continue
		}
		line := Plain(fmt.Sprintf("%s is slow: %s %s", job.GetId(), reasons[0].GetFinding(), reasons[0].GetAdvice()))
		if width > 0 {
			line = Clip(line, width)
		}
		lines = append(lines, line+"\n")
	}
	return lines
}
