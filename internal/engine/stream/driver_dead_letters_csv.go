package stream

import (
	"encoding/json"
	"slices"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// Each producer or file of CSV may have its own header, but a job's dead letters are exported under one, which has the
// columns of the coordinator's plan. This file puts their fields in that order, so that sending them again swaps no values.

// reorderDeadLetters rewrites those dead letters of a bundle whose chunk has another header.
func (d *driver) reorderDeadLetters(chunks []sources.Chunk, result *bundleResult) {
	letters := slices.Concat(result.badRecords, result.lateRecords)
	if len(letters) == 0 || !slices.ContainsFunc(chunks, func(c sources.Chunk) bool { return c.Columns != nil }) {
		return
	}
	chunksByName := map[string][]sources.Chunk{}
	for _, chunk := range chunks {
		chunksByName[chunk.DisplayName] = append(chunksByName[chunk.DisplayName], chunk)
	}

	for _, letter := range letters {
		candidates := chunksByName[letter.File]
		isRowAsJSON := len(letter.Record) > 0 && letter.Record[0] == '{' && json.Valid(letter.Record)
		if len(candidates) == 0 || letter.Offset < 0 || isRowAsJSON {
			continue
		}
		// An offset in decoded text may lie beyond its chunk. However, only files have an encoding, and each has one header.
		at := slices.IndexFunc(candidates, func(c sources.Chunk) bool { return c.From <= letter.Offset && letter.Offset < c.To })
		if header := candidates[max(at, 0)].Columns; header != nil {
			letter.Record = reorderFields(d.dialect, letter.Record, header, d.originalColumns)
		}
	}
}

// reorderFields converts a record from one header to another. Missing fields become empty, and those that the new header
// lacks come last. A record that doesn't fit its own header is returned unchanged.
func reorderFields(dialect *textreader.Dialect, record []byte, from, to []string) []byte {
	fields, err := dialect.SplitFields(record)
	isTooShort := len(fields) < len(from) && !dialect.NullPadding
	isTooLong := len(fields) > len(from) && !dialect.Lenient
	if err != nil || isTooShort || isTooLong {
		return record
	}

	ordered := make([]string, len(to))
	for i, field := range fields {
		at := slices.IndexFunc(to, func(name string) bool { return i < len(from) && sqlname.Equal(name, from[i]) })
		if at < 0 {
			ordered = append(ordered, field)
		} else {
			ordered[at] = field
		}
	}
	if slices.Equal(ordered, fields) {
		return record
	}
	text := dialect.AppendRecord(nil, ordered)
	return text[:len(text)-1] // without the line end
}
