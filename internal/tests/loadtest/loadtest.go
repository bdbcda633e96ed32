// Package loadtest puts a real coordinator under load, for the tests and benchmarks of the web page. It has 1,000
// simulated workers, 10,000 jobs, and a running job of 10 million batches. The jobs' commands and messages are
// long, and full of characters that must be escaped in HTML.
package loadtest

import (
	"cmp"
	"context"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/storage/store"
)

// The size of the cluster.
const (
	WorkerCount        = 1_000
	JobCount           = 10_000
	LargeJobBatchCount = 10_000_000

	// longTextJobCount is how many of the newest jobs have long commands and messages. These jobs fill the first page
	// of each list.
	longTextJobCount = 300
	// finishedBatchCount is how many of the large job's batches the workers finish. All later batches stay
	// unfinished.
	finishedBatchCount   = 20_000
	maxConcurrentSubmits = 64
)

// Cluster is a coordinator with many workers and jobs, whose state no longer changes.
type Cluster struct {
	Client *api.Client
	// LargeJobID, FailedJobID and BadRecordsJobID identify the running job, a failed job, and a job with bad records.
	LargeJobID, FailedJobID, BadRecordsJobID string
}

// WebPagePaths returns the URL paths of the web page's views, relative to the page's root.
func (c *Cluster) WebPagePaths() []string {
	return []string{"", "?state=failed", "?q=cat&skip=5000", "cluster", "cluster?skip=900", "bad",
		"jobs/" + c.LargeJobID, "jobs/" + c.LargeJobID + "/report", "jobs/" + c.FailedJobID, "jobs/" + c.BadRecordsJobID}
}

// WithCluster starts a coordinator whose log is in the given store, and fills it with workers and jobs. It then calls
// the given function, and stops the coordinator.
func WithCluster(ctx context.Context, objects store.Store, use func(*Cluster) error) error {
	coord, err := coordinator.New(coordinator.Config{
		Store: objects, HasDurableLog: true, Address: "busy", MaxJobs: 4 * JobCount, MaxEndedJobs: JobCount, LeaseDuration: time.Hour,
	})
	if err != nil {
		return err
	}

	// Connect a client through an in-memory listener.
	server := grpc.NewServer(append(coord.ServerOptions(), coord.CredentialsOption(nil))...)
	listener := bufconn.Listen(1 << 20)
	coord.Register(server)
	conn, err := grpc.NewClient("passthrough:///busy", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }))
	if err != nil {
		return err
	}

	// Whichever goroutine ends first stops the others.
	var running sync.WaitGroup
	ctx, stop := context.WithCancelCause(ctx)
	defer func() {
		stop(nil)
		conn.Close()
		server.Stop()
		running.Wait()
	}()
	running.Go(func() { stop(server.Serve(listener)) })
	running.Go(func() { stop(coord.Run(ctx)) })
	for i := range WorkerCount {
		running.Go(func() { stop(coord.WorkerService().Session(newFakeWorkerStream(ctx, i))) })
	}

	c := &Cluster{Client: api.NewClient(conn)}
	if err := c.submitAllJobs(ctx); err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	return use(c)
}

// submitAllJobs submits the jobs. The simulated workers decide each job's outcome from the job's number.
func (c *Cluster) submitAllJobs(ctx context.Context) (err error) {
	var group errgroup.Group
	group.SetLimit(maxConcurrentSubmits)
	for n := 1; n < JobCount-2; n++ {
		group.Go(func() error {
			_, err := c.submitAndWait(ctx, n > JobCount-longTextJobCount)
			return err
		})
	}

	// The last three jobs are submitted in order, because simulateOutcome relies on their numbers.
	err = group.Wait()
	for _, id := range []*string{&c.BadRecordsJobID, &c.FailedJobID, &c.LargeJobID} {
		if err == nil {
			*id, err = c.submitAndWait(ctx, true)
		}
	}
	return err
}

// submitAndWait submits a job. It waits until the job has ended, or has completed finishedBatchCount batches.
func (c *Cluster) submitAndWait(ctx context.Context, hasLongText bool) (id string, _ error) {
	spec := &pb.JobSpec{
		Source: &pb.Source{Records: []string{"x"}}, Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}}},
		Limits: &pb.Limits{MaxBad: jobspec.NewBadRecordCountLimit(1000)}, Speculate: new(false),
	}
	if hasLongText {
		spec.Source.Records = slices.Repeat([]string{htmlUnsafeText(200)}, 200)
		spec.Stages[0].Processor = &pb.Stage_Command{Command: "cat '" + htmlUnsafeText(15_000) + "'"}
	}

	job, err := c.Client.Submit(ctx, spec, "")
	if err != nil {
		return "", err
	}

	for now, err := range c.Client.Watch(ctx, job.Id) {
		if err != nil || now.Stats.BatchesDone == finishedBatchCount {
			return job.Id, err
		}
	}
	return job.Id, nil
}

// htmlUnsafeText returns a string of n bytes that grows to four times that size when it is escaped for HTML.
func htmlUnsafeText(n int) string { return strings.Repeat(`<"&>x`, n/5) }
