package ledger_test

import (
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// formatDetail returns a job's detail as lines of a script.
func formatDetail(d *pb.JobDetail) (lines []string) {
	var strip strings.Builder
	for _, c := range d.Strip {
		switch {
		case c.Bad:
			strip.WriteByte('!')
		case c.Done == 1:
			strip.WriteByte('#')
		case c.Running == 1:
			strip.WriteByte('>')
		default:
			strip.WriteByte('.')
		}
	}
	lines = append(lines, "strip ["+strip.String()+"]")
	for _, s := range d.Stages {
		lines = append(lines, fmt.Sprintf("stage %s reads %v: %d done, %d running, %v of slots in %v", s.Name, s.Reads, s.Batches, s.Running, s.SlotTime.AsDuration(), s.Elapsed.AsDuration()))
	}
	width := d.Timeline.GetWidth().AsDuration().Seconds()
	for _, r := range d.Timeline.GetRows() {
		line := r.Worker + ":"
		for _, s := range r.Spans {
			outcome := jobspec.EnumShortName(s.Outcome)
			if s.Retry {
				outcome += ", a retry"
			}
			line += fmt.Sprintf(" [%.0f-%.0fs stage %d %s]", float64(s.From)*width, float64(s.To)*width, s.Stage, outcome)
		}
		lines = append(lines, line)
	}
	for _, e := range d.Errors {
		lines = append(lines, fmt.Sprintf("%s: %d failures, %d bad", e.Message, e.Failures, e.BadRecords))
	}
	return lines
}

func formatItems(table *pb.ItemTable) (lines []string) {
	for _, it := range table.GetRows() {
		lines = append(lines, fmt.Sprintf("%s is %s: %d attempts in %v on %q, error %q", it.Name, jobspec.EnumShortName(it.State), it.Attempts, it.Time.AsDuration(), it.Worker, it.Error))
	}
	for _, rest := range table.GetUnlisted() {
		lines = append(lines, fmt.Sprintf("%d more are %s", rest.Items, jobspec.EnumShortName(rest.State)))
	}
	if table.GetLacksHistory() {
		lines = append(lines, "without earlier history")
	}
	return lines
}

func formatTopSpeed(d *pb.JobDetail) []string {
	var top float32
	for _, s := range d.Timeline.GetSamples() {
		top = max(top, s.RecordsPerSecond)
	}
	return []string{fmt.Sprintf("%.0f records/s", top)}
}

func TestJobDetail_StaysSmallAndCompleteWithManyBatches(t *testing.T) {
	longtest.Skip(t)
	c := newSimCluster(1000, 0)
	// A test in package history covers 10 million batches.
	c.batchesPerJob = 100_000
	c.submit(1, nil)
	for range c.batchesPerJob/2 + 1 {
		c.now += model.Time(10 * time.Microsecond)
		c.finishOldestLease(false)
	}
	d := c.ledger.JobDetail(1, c.now)
	var done, running float64
	for _, cell := range d.Strip {
		done, running = done+float64(cell.Done), running+float64(cell.Running)
	}
	if len(d.Strip) != 400 || math.Abs(done-200) > 0.01 || math.Abs(running-16) > 0.01 {
		t.Errorf("of %d cells, %v are done and %v run; want 400, 200 and 16", len(d.Strip), done, running)
	}
	if last := d.Timeline.Samples[len(d.Timeline.Samples)-1]; math.Abs(float64(last.BusySlots)-4000) > 1 || last.WantedSlots != 10_000 {
		t.Errorf("the last sample is %v, want 4,000 busy slots and one wanted for each 5 s of work", last)
	}
	if size := proto.Size(d); size > 50_000 {
		t.Errorf("the detail has %d bytes", size)
	}
}

func TestJobDetail_KeepsTimelinesOfLatestEndedJobsOnly(t *testing.T) {
	c := newSimCluster(1, 0)
	c.batchesPerJob = 1
	for range 501 {
		for c.submit(1, nil); len(c.pendingGrants) > 0; {
			c.finishOldestLease(false)
		}
	}
	if d := c.ledger.JobDetail(1, c.now); d.Timeline != nil || d.Stages[0].SlotTime.AsDuration() != batchTime {
		t.Errorf("the oldest job has %v, want its stage and no timeline", d)
	}
	if c.ledger.JobDetail(2, c.now).Timeline == nil {
		t.Error("the second job has no timeline")
	}
}
