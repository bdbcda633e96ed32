package cli

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"strings"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/view"
)

// askAgainAfter is how long a job may seem to do nothing before its reasons for
// waiting are asked for, and how often they are asked for then.
const askAgainAfter = time.Second

// watchedJob is how a job ended, or why that is not known.
type watchedJob struct {
	job *pb.Job
	err error
}

// watch follows a job, and tells why it waits while nothing of it runs.
func (r *job) watch(id string) watchedJob {
	w := &waiting{of: r, id: id, idle: make(chan bool, 1)}
	ctx, end := context.WithCancel(r.alive)
	defer end()
	if !r.options.quiet || r.spec.GetFollow() != nil { // which may wait for ever
		go w.tell(ctx)
	}
	var last watchedJob
	for job, err := range r.client.Watch(r.alive, id) {
		if err != nil {
			return watchedJob{last.job, cmp.Or(context.Cause(r.alive), err)}
		}
		last.job = job
		r.running.Store(job.GetState() == pb.JobState_JOB_STATE_RUNNING)
		r.progress.update(job)
		w.hear(job)
	}
	return last
}

// waiting asks why a job waits.
type waiting struct {
	of   *job
	id   string
	idle chan bool // the latest news: whether nothing of the job runs
}

// hear takes the news of a job.
func (w *waiting) hear(job *pb.Job) {
	select {
	case <-w.idle:
	default:
	}
	w.idle <- job.GetStats().GetBatchesRunning() == 0 && !api.Ended(job.GetState())
}

// tell tells a job's reasons whenever nothing of it runs for a while, and when
// they change.
func (w *waiting) tell(ctx context.Context) {
	timer := time.NewTimer(askAgainAfter)
	defer timer.Stop()
	idle, said := true, ""
	for {
		select {
		case <-ctx.Done():
			return
		case now := <-w.idle:
			if now != idle {
				idle = now
				timer.Reset(askAgainAfter)
			}
			if !idle {
				said = w.say("", said)
			}
		case <-timer.C:
			if idle {
				said = w.say(w.reasons(ctx), said)
			}
			timer.Reset(askAgainAfter)
		}
	}
}

func (w *waiting) reasons(ctx context.Context) string {
	told, err := w.of.client.Explain(ctx, w.id)
	if err != nil {
		return ""
	}
	reasons := make([]string, len(told.GetWaiting()))
	for i, reason := range told.GetWaiting() {
		reasons[i] = strings.TrimSuffix(reason, ".")
	}
	return strings.Join(reasons, "; ")
}

// say shows reasons, in the bar or else as a line when they are new ones.
func (w *waiting) say(reasons, before string) string {
	w.of.progress.waits(reasons)
	if reasons != "" && untimed(reasons) != untimed(before) && !w.of.progress.shows() {
		fmt.Fprintf(w.of.app.stderr, "millrace: job %s waits: %s\n", w.id, view.Plain(reasons))
	}
	return reasons
}

// durations are times that go by while a job waits.
var durations = regexp.MustCompile(`\b([\d.]+(h|m|s|ms|µs|ns))+\b`)

// untimed is a text without its durations.
func untimed(text string) string { return durations.ReplaceAllString(text, "") }
