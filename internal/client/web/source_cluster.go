package web

import (
	"context"
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/hashicorp/golang-lru/simplelru"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/client/web/page"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/redact"
)

const (
	// storeRereadInterval is the time between two reads of a job's files in the store.
	storeRereadInterval = 5 * time.Second
	// lateLogsGracePeriod is how long after a job has ended its workers may still write program output to the store.
	lateLogsGracePeriod = time.Minute
	// Limits on reading a job's log. They are needed because a log can only be read from its start, and each page
	// is a separate object in the store.
	maxLogPages, maxLogBytes = 200, 2 << 20
	// maxCachedJobs is the maximum number of jobs whose page content is cached in memory.
	maxCachedJobs = 2 * protocol.MaxInspectListEntries
)

// ClusterSource is a DataSource that gets its data from a coordinator. It has the same permissions as its API client.
type ClusterSource struct {
	// Address is the coordinator's address, or a list of addresses, for messages. It may be empty.
	Address string
	// InitialJobID is the ID of the job whose page opens first. If it is empty, the list of jobs opens first.
	InitialJobID string
	// IsLocalRun means that the coordinator serves a run on this machine.
	IsLocalRun bool

	client    *api.Client
	addAdvice func(error) error

	mu         sync.Mutex
	cachedJobs *simplelru.LRU // from a job's ID to its *cachedJobContent
}

// NewClusterSource returns the DataSource for a client. The function addAdvice adds advice to the error of a call,
// and may be nil.
func NewClusterSource(client *api.Client, addAdvice func(error) error) *ClusterSource {
	cachedJobs, _ := simplelru.NewLRU(maxCachedJobs, nil) // it fails only for a size below 1
	return &ClusterSource{client: client.AllowStale(), addAdvice: addAdvice, cachedJobs: cachedJobs}
}

func (c *ClusterSource) withAdvice(err error) error {
	if err == nil || c.addAdvice == nil {
		return err
	}
	return c.addAdvice(err)
}

func (c *ClusterSource) inspect(ctx context.Context, request *pb.InspectRequest) (*pb.InspectResponse, error) {
	got, err := c.client.Inspect(ctx, request)
	return redactLocalSecrets(got), c.withAdvice(err)
}

func (c *ClusterSource) performAction(ctx context.Context, a buttonAction, name string) error {
	_, err := a.call(ctx, c.client, name)
	return c.withAdvice(err)
}

func (c *ClusterSource) writeLogs(ctx context.Context, to io.Writer, id string) error {
	for logPage, err := range c.client.Logs(ctx, id, false) {
		if err != nil {
			return c.withAdvice(err)
		}
		if err := writeLogEntries(to, redactLocalSecrets(logPage).GetEntries()); err != nil {
			return err
		}
	}
	return nil
}

// cachedJobContent is the part of a job's page that comes from the store. It is discarded when the job ends or is
// retried.
type cachedJobContent struct {
	job       *pb.Job
	createdAt time.Time

	mu      sync.Mutex
	read    *backgroundCall // the latest read, or nil
	content jobContent
}

// jobContent is the outcome of a read from the store.
type jobContent struct {
	readAt                       time.Time
	result                       *page.Result
	programOutput                []*pb.LogEntry
	deadLetters                  deadLetterPreview
	isResultFinal, isOutputFinal bool
}

// ensureCacheEntry returns the job's entry, and marks it as the most recently used. It replaces an entry from before
// the job ended or was retried, and evicts the least recently used entry if the cache is full.
func (c *ClusterSource) ensureCacheEntry(job *pb.Job) *cachedJobContent {
	c.mu.Lock()
	defer c.mu.Unlock()

	cached, _ := c.cachedJobs.Get(job.GetId())
	entry, ok := cached.(*cachedJobContent)
	if !ok || !proto.Equal(entry.job.GetEnded(), job.GetEnded()) {
		entry = &cachedJobContent{job: job, createdAt: time.Now()}
		c.cachedJobs.Add(job.GetId(), entry)
	}
	return entry
}

func (c *ClusterSource) loadJobPage(ctx context.Context, detail *pb.JobDetail, patience time.Duration) page.Job {
	cached := c.ensureCacheEntry(detail.GetJob())
	c.ensureRecentRead(cached, detail).await(ctx, patience)

	cached.mu.Lock()
	defer cached.mu.Unlock()
	content := cached.content
	return page.Job{Detail: detail, Result: content.result, Output: content.programOutput, DeadLetters: content.deadLetters.records}
}

// ensureRecentRead starts to read a job's content again if it is too old, and returns the latest read.
func (c *ClusterSource) ensureRecentRead(cached *cachedJobContent, detail *pb.JobDetail) *backgroundCall {
	cached.mu.Lock()
	defer cached.mu.Unlock()
	content := cached.content
	if cached.read.isRunning() || time.Since(content.readAt) < storeRereadInterval {
		return cached.read
	}

	cached.read = startCall(func(ctx context.Context) {
		job := detail.GetJob()
		if !content.isResultFinal {
			content.result, content.isResultFinal = c.readResultPreview(ctx, detail)
		}
		if !content.isOutputFinal {
			isLogComplete := job.GetEnded() != nil && time.Since(cached.createdAt) > lateLogsGracePeriod
			content.programOutput, content.isOutputFinal = c.readProgramOutput(ctx, job.GetId(), isLogComplete)
		}
		content.deadLetters.refresh(ctx, c.client, job)
		content.readAt = time.Now()

		cached.mu.Lock()
		defer cached.mu.Unlock()
		cached.content = content
	})
	return cached.read
}

// readResultPreview returns the start of a job's result. It also reports whether this response is final, so that it
// need not be read again.
func (c *ClusterSource) readResultPreview(ctx context.Context, detail *pb.JobDetail) (_ *page.Result, final bool) {
	job := detail.GetJob()
	switch elsewhere := resultDestinationNote(detail); {
	case elsewhere != nil:
		return elsewhere, true
	case job.GetFollows() && !c.IsLocalRun:
		return &page.Result{Note: "A stream's results can't be previewed. To read them, run: millrace result " + job.GetId()}, true
	case job.GetFollows(), !api.HasResult(job):
		return nil, true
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
	return previewToResult(preview, redact.ProcessEnvSecrets()), true
}

// readProgramOutput returns the end of a job's program output. It also reports whether this response is final, so that
// it need not be read again.
func (c *ClusterSource) readProgramOutput(ctx context.Context, id string, complete bool) (_ []*pb.LogEntry, final bool) {
	var end outputTail
	pages := 0
	bytes := 0

	for logPage, err := range c.client.Logs(ctx, id, false) {
		if err != nil {
			return append(end.entries, newSystemLogEntry("the output can't be read: %v", err)), api.CodeOf(err) == api.Forbidden
		}
		if pages >= maxLogPages || bytes >= maxLogBytes {
			return append(end.entries, newSystemLogEntry("the output continues; millrace logs %s prints all of it", id)), true
		}

		pages++
		bytes += proto.Size(logPage)
		for _, entry := range redactLocalSecrets(logPage).GetEntries() {
			end.add(entry)
		}
	}
	return end.entries, complete
}
