package kafka

import (
	"context"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/engine/format/schema"
	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// maxCompatibleSchemas limits the cache of schemas that are known to need no new columns.
const maxCompatibleSchemas = 1000

// checkSchemaFitsColumns returns a *sources.SchemaChangeError if the schema s needs columns that the stream lacks, or
// wider ones. A nil schema always fits.
func (c *partitionConsumer) checkSchemaFitsColumns(s *schema.Schema) error {
	if s == nil || c.recordFormat.EvolvableColumns == nil || slices.Contains(c.compatibleSchemas, s) {
		return nil
	}
	if columns, changed := s.ExtendColumns(c.recordFormat.EvolvableColumns); changed {
		return &sources.SchemaChangeError{Columns: columns}
	}

	// Cache the schema at the front, where the next message finds it first, and evict the oldest if the cache is full.
	c.compatibleSchemas = slices.Insert(c.compatibleSchemas[:min(len(c.compatibleSchemas), maxCompatibleSchemas)], 0, s)
	return nil
}

// appendMessageToChunk decodes a message and appends it to a chunk. It skips a message that is not a record, and
// dead-letters one that is too long.
func (c *partitionConsumer) appendMessageToChunk(ctx context.Context, chunk *sources.Chunk, m *kgo.Record) error {
	decoded, isRecord, err := c.decoder.Decode(ctx, m, c.recordFormat.Format, c.recordFormat.MetadataColumns)
	if err != nil || !isRecord {
		return err
	}
	if err := c.checkSchemaFitsColumns(decoded.Schema); err != nil {
		return err
	}

	value := decoded.Text
	if int64(len(value)) > c.recordFormat.MaxRecordBytes {
		bad := c.recordFormat.NewOversizedRecord(chunk.DisplayName, m.Offset, value)
		c.buffer.HoldSkipped(chunk.Fragment, sources.SkippedInput{To: m.Offset + 1, DeadLetter: bad})
		return nil
	}

	end := sources.MessageEnd{Bytes: len(value) + 1, Position: m.Offset + 1, Fault: decoded.BadRecordReason}
	if len(c.recordFormat.MetadataColumns) > 0 {
		c.metadataBuffer = appendMetadataJSON(c.metadataBuffer[:0], m, c.recordFormat.MetadataColumns)
		end.Envelope = string(c.metadataBuffer)
	}
	chunk.Text = append(append(chunk.Text, value...), c.recordFormat.Newline())
	chunk.MessageEnds = append(chunk.MessageEnds, end)
	return nil
}
