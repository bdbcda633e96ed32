package sources

import (
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/engine/kafka"
)

// add appends a message to a piece, unless it is no record.
func (r *consumer) add(p *Piece, m *kgo.Record) {
	value, isRecord := kafka.Value(m, r.text.Format, r.text.Envelope)
	if !isRecord {
		return
	}
	if int64(len(value)) > r.text.MaxRecord {
		r.to.SetAside(r.text.tooLong(p.Name, m.Offset, value))
		return
	}
	end := End{Bytes: len(value) + 1, Position: m.Offset + 1}
	if len(r.text.Envelope) > 0 {
		r.scratch = kafka.AppendEnvelope(r.scratch[:0], m, r.text.Envelope)
		end.Envelope = string(r.scratch)
	}
	p.Text, p.Ends = append(append(p.Text, value...), r.text.Newline()), append(p.Ends, end)
}

// envelopeBytes returns the size of a piece's envelopes.
func (p *Piece) envelopeBytes() (n int64) {
	for _, end := range p.Ends {
		n += int64(len(end.Envelope))
	}
	return n
}
