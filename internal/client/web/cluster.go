package web

import (
	"context"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/client/web/page"
	"github.com/millrace/millrace/internal/contract/mask"
	"github.com/millrace/millrace/internal/contract/protocol"
)

const (
	// rereadEvery is the time between two reads of a job's files in the store.
	rereadEvery = 5 * time.Second
	// lastLogsWithin is how long after a job has ended its workers may still write program output to the store.
	lastLogsWithin = time.Minute
	// Limits on reading a job's log. They are needed because a log can only be read from its start, and each page
	// is a separate object in the store.
	maxLogPages, maxLogBytes = 200, 2 << 20
	// maxCachedJobs is the maximum number of jobs whose page content is cached in memory.
	maxCachedJobs = 2 * protocol.MaxQuestions
)

// Cluster is a Source that gets its data from a coordinator. It has the same permissions as its API client.
type Cluster struct {
	// First is the ID of the job whose page opens first. If it is empty, the list of jobs opens first.
	First string
	// Local means that the coordinator serves a run on this machine.
	Local bool

	client  *api.Client
	explain func(error) error

	mu     sync.Mutex
	cached []*stored // the most recently used is last
}

// NewCluster returns the Source for a client. The function explain adds advice to the error of a call,
// and may be nil.
func NewCluster(client *api.Client, explain func(error) error) *Cluster {
	return &Cluster{client: client.AllowStale(), explain: explain}
}

func (c *Cluster) explained(err error) error {
	if err == nil || c.explain == nil {
		return err
	}
	return c.explain(err)
}

func (c *Cluster) inspect(ctx context.Context, request *pb.InspectRequest) (*pb.InspectResponse, error) {
	got, err := c.client.Inspect(ctx, request)
	return withoutOwnKeys(got), c.explained(err)
}

func (c *Cluster) act(ctx context.Context, a action, name string) error {
	_, err := a.call(ctx, c.client, name)
	return c.explained(err)
}

func (c *Cluster) writeLogs(ctx context.Context, to io.Writer, id string) error {
	for logPage, err := range c.client.Logs(ctx, id, false) {
		if err != nil {
			return c.explained(err)
		}
		if err := writeEntries(to, withoutOwnKeys(logPage).GetEntries()); err != nil {
			return err
		}
	}
	return nil
}

// stored is the part of a job's page that comes from the store. It is discarded when the job ends or is
// retried.
type stored struct {
	job   *pb.Job
	since time.Time

	mu                       sync.Mutex // held during a read
	read                     time.Time
	result                   *page.Result
	output                   []*pb.LogEntry
	letters                  letters
	resultFinal, outputFinal bool
}

func (c *Cluster) storedOf(job *pb.Job) *stored {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := &stored{job: job, since: time.Now()}
	if i := slices.IndexFunc(c.cached, func(s *stored) bool { return s.job.GetId() == job.GetId() }); i >= 0 {
		if proto.Equal(c.cached[i].job.GetEnded(), job.GetEnded()) {
			s = c.cached[i]
		}
		c.cached = slices.Delete(c.cached, i, i+1)
	}
	c.cached = append(c.cached[max(len(c.cached)+1-maxCachedJobs, 0):], s)
	return s
}

func (c *Cluster) job(ctx context.Context, detail *pb.JobDetail) page.Job {
	job := detail.GetJob()
	s := c.storedOf(job)
	s.mu.Lock()
	defer s.mu.Unlock()
	if time.Since(s.read) >= rereadEvery {
		// Finish the read even if this request is cancelled, because other browser tabs use its result.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), callWithin)
		defer cancel()
		if !s.resultFinal {
			s.result, s.resultFinal = c.readResult(ctx, detail)
		}
		if !s.outputFinal {
			s.output, s.outputFinal = c.readOutput(ctx, job.GetId(), job.GetEnded() != nil && time.Since(s.since) > lastLogsWithin)
		}
		s.letters.update(ctx, c.client, job)
		s.read = time.Now()
	}
	return page.Job{Detail: detail, Result: s.result, Output: s.output, Letters: s.letters.first}
}

// readResult returns the start of a job's result. It also reports whether this answer is final, so that it need
// not be read again.
func (c *Cluster) readResult(ctx context.Context, detail *pb.JobDetail) (_ *page.Result, final bool) {
	job := detail.GetJob()
	if elsewhere := resultElsewhere(detail); elsewhere != nil || !api.HasResult(job) {
		return elsewhere, true
	}
	// A result that isn't kept can be read only once, so the page must leave it to the job's client.
	if !job.GetKept() {
		return &page.Result{Note: "The result went to the client that submitted the job, and was not kept."}, true
	}
	preview, err := output.ReadPreview(ctx, c.client, job)
	if err != nil {
		return &page.Result{Note: fmt.Sprintf("The result can't be read: %v.", err)}, api.CodeOf(err) == api.Forbidden
	}
	// Mask only this process's secrets. The job's secrets are known only to the coordinator.
	return resultOf(preview, mask.Own()), true
}

// readOutput returns the end of a job's program output. It also reports whether this answer is final, so that it
// need not be read again.
func (c *Cluster) readOutput(ctx context.Context, id string, complete bool) (_ []*pb.LogEntry, final bool) {
	var end tail
	pages := 0
	bytes := 0
	for logPage, err := range c.client.Logs(ctx, id, false) {
		if err != nil {
			return append(end.entries, remark("the output can't be read: %v", err)), api.CodeOf(err) == api.Forbidden
		}
		if pages >= maxLogPages || bytes >= maxLogBytes {
			return append(end.entries, remark("the output continues; millrace logs %s prints all of it", id)), true
		}
		pages++
		bytes += proto.Size(logPage)
		for _, entry := range withoutOwnKeys(logPage).GetEntries() {
			end.add(entry)
		}
	}
	return end.entries, complete
}
