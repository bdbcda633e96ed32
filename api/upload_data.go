package api

import (
	"bytes"
	"context"
	"io"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Data is the input of a job that [Client.SubmitData] sends: what a file in any of the input formats would contain.
type Data struct {
	name    string
	content io.ReadSeeker
}

// FromBytes returns the data in a slice. The name, such as "orders.jsonl", suggests the format and the compression as a
// file's name would. If the name is empty, both are detected from the content.
func FromBytes(name string, content []byte) Data { return FromReader(name, bytes.NewReader(content)) }

// FromReader is like [FromBytes] for the whole content of a reader, regardless of its current position. The reader must
// be able to seek, because the client reads it once to compute its hash, and again for each attempt to send it.
func FromReader(name string, content io.ReadSeeker) Data { return Data{name: name, content: content} }

// SubmitData is like [Client.Submit] for a job whose input is data. The spec must name no other input, although its source
// may have options such as the format. SubmitData returns when the data has arrived and the job has started. Until then,
// the data must not change, and no other call may use it. Any files that you declare through [With] are sent too.
//
// Like [Client.Upload], SubmitData continues after a failover. If it fails after the job was added, it returns the job
// with the error. That job waits 10 minutes for its data, so you can cancel it, or complete it by repeating the call with
// the same key. Repeating a key with other data fails with the code Invalid.
func (c *Client) SubmitData(ctx context.Context, spec *pb.JobSpec, key string, data Data, options ...SubmitOption) (*pb.Job, error) {
	upload, err := data.declare(ctx)
	if err != nil {
		return nil, toClientError(err)
	}

	var uploads []*pb.Upload
	addUpload := func(r *pb.SubmitJobRequest) {
		uploads = append(slices.Clip(r.Uploads), upload)
		r.Uploads = uploads
	}
	job, err := c.Submit(ctx, spec, key, append(slices.Clip(options), addUpload)...)
	if err != nil || !job.GetUploading() {
		return job, err
	}

	// A conflict means that the job no longer waits for data, as happens if another call with the same key was faster.
	err = c.sendUploads(ctx, job.GetId(), uploads, data.content, nil)
	if err != nil && CodeOf(err) != Conflict {
		return job, err
	}
	started, err := c.startJob(ctx, job.GetId())
	if err != nil {
		return job, err
	}
	return started, nil
}

// declare reads the data, and returns an upload with its size and its hash.
func (d Data) declare(ctx context.Context) (*pb.Upload, error) {
	if d.content == nil {
		return nil, errorf(Invalid, "the data has no content: create it with FromBytes or FromReader")
	}
	size, err := d.content.Seek(0, io.SeekEnd)
	if err != nil {
		return nil, errorf(Invalid, "find the size of the data: %v; if it comes from a pipe, read it into a slice first", err)
	}
	if _, err := d.content.Seek(0, io.SeekStart); err != nil {
		return nil, errorf(Invalid, "upload: %v", err)
	}

	sum, err := hashContent(ctx, d.content, size)
	if err != nil {
		return nil, err
	}
	return &pb.Upload{Name: d.name, SizeBytes: size, Sha256: sum}, nil
}
