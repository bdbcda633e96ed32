package api

import (
	"context"
	"io"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// runWaitTime is how long Run's submission waits for its job. It is below the usual idle timeouts of proxies.
const runWaitTime = 10 * time.Second

// Run submits a job, waits for it, and returns its whole result, as [Client.Submit] and [Client.Result] together would.
// A short job with a result of up to 32 KiB takes only one call, so Run suits a service that submits many small jobs.
// The key and the options are those of Submit. Run also sends any files that you declare through [With].
//
// If the job fails, is cancelled or has an incomplete result, Run returns the same error as Result, and no data. It
// waits through a failover or an outage until ctx ends, and never runs the job twice. The job continues if ctx ends, so
// give it a key if you may want to find it again.
//
// Run keeps the result in memory, and doesn't confirm it. For a large result, a stream or an incremental job, use Submit.
func (c *Client) Run(ctx context.Context, spec *pb.JobSpec, key string, options ...SubmitOption) ([]byte, error) {
	if spec.GetFollow() != nil || !jobspec.ResultGoesToClient(spec.GetSink()) {
		return nil, errorf(Invalid, "Run returns a finite result, but this job is a stream or has a sink: use Submit and Watch")
	}

	var uploads []*pb.Upload
	wait := func(r *pb.SubmitJobRequest) {
		r.Wait = durationpb.New(runWaitTime)
		uploads = r.Uploads
	}
	response, err := c.Ensure(WithRetryTimeout(ctx, RetryForever), spec, key, append(slices.Clip(options), wait)...)
	if err != nil || response.GetResultHeader() != nil {
		return response.GetResult(), err
	}

	id := response.GetJob().GetId()
	if response.GetJob().GetUploading() {
		// A conflict means that the job no longer waits for files. Result then reports what has become of it.
		if err := c.Upload(ctx, id, uploads, nil); err != nil && CodeOf(err) != Conflict {
			return nil, err
		}
	}
	result, err := c.Result(ctx, id)
	if err != nil {
		return nil, err
	}
	defer result.Close()

	data, err := io.ReadAll(result)
	if err != nil {
		return nil, err
	}
	return data, nil
}
