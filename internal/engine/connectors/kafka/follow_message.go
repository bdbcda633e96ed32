package kafka

import (
	"context"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/engine/schema"
	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// maxFitting limits the cache of schemas that are known to need no new columns.
const maxFitting = 1000

// checkColumns returns a *NeedsColumns if the schema s doesn't fit the stream's current columns. A nil schema
// always fits.
func (r *consumer) checkColumns(s *schema.Schema) error {
	if s == nil || r.text.Growing == nil || slices.Contains(r.fitting, s) {
		return nil
	}
	if columns, changed := s.Extend(r.text.Growing); changed {
		return &sources.NeedsColumns{Columns: columns}
	}
	r.fitting = slices.Insert(r.fitting[:min(len(r.fitting), maxFitting)], 0, s)
	return nil
}

// add appends a message to a piece, unless the message is not a record.
func (r *consumer) add(ctx context.Context, p *sources.Piece, m *kgo.Record) error {
	got, isRecord, err := r.decoder.Decode(ctx, m, r.text.Format, r.text.Envelope)
	if err != nil || !isRecord {
		return err
	}
	if err := r.checkColumns(got.Schema); err != nil {
		return err
	}
	value := got.Text
	if int64(len(value)) > r.text.MaxRecord {
		r.to.DeadLetter(r.text.TooLong(p.Name, m.Offset, value))
		return nil
	}
	end := sources.End{Bytes: len(value) + 1, Position: m.Offset + 1, Fault: got.Fault}
	if len(r.text.Envelope) > 0 {
		r.scratch = appendEnvelope(r.scratch[:0], m, r.text.Envelope)
		end.Envelope = string(r.scratch)
	}
	p.Text = append(append(p.Text, value...), r.text.Newline())
	p.Ends = append(p.Ends, end)
	return nil
}
