package sql

import (
	"context"
	"slices"
	"strconv"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/duckdb"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
)

// text runs the query over CSV, JSON or lines. Only the columns that it reads are converted.
func (r *run) text(ctx context.Context) error {
	request := format.Request{
		Columns: r.columns, Members: r.q.step.GetMembers(), TimeZone: r.a.TimeZone, Threads: r.a.Threads, Skip: r.a.Skip, Count: r.a.Read,
	}
	r.request = &request
	decoder, err := request.Decoder(r.in)
	if err != nil {
		return err
	}
	// In the stream, columns have numbers for names, which can be found in a query's plan.
	fields, v := decoder.Schema().Fields(), newView(r.columns, decoder.Schema())
	for i := range fields {
		fields[i].Name = "c" + strconv.Itoa(i)
		v.names[i] = fields[i].Name
	}
	stream := duckdb.NewProjectedStream(ctx, arrow.NewSchema(fields, nil), func(ctx context.Context, columns []int) processor.Records {
		request.Columns = pick(r.columns, columns)
		if r.q.sql == Table {
			return r.places.note(format.Read(ctx, r.in, request))
		}
		reusing := request
		reusing.Reuse = true
		return format.Read(ctx, r.in, reusing)
	})
	return r.overStream(ctx, stream, v)
}

// pick returns the columns at some indexes.
func pick(all []*pb.Column, indexes []int) []*pb.Column {
	picked := make([]*pb.Column, len(indexes))
	for i, at := range indexes {
		picked[i] = all[at]
	}
	return picked
}

// narrow returns a view of text in which the columns that the query ignores are NULL. They then
// take no time, and their values make no record bad.
func (r *run) narrow(ctx context.Context, i *instance, v view) view {
	if r.in.Parts[0].Open == nil || len(r.q.step.GetBefore()) > 0 {
		return v
	}
	read, err := readBy(ctx, i.db, r.q.sql)
	if err != nil {
		return v // running the query reports the error
	}
	v.names = slices.Clone(v.names)
	for k, name := range v.names {
		if !slices.Contains(read, name) {
			v.names[k] = ""
		}
	}
	return v
}
