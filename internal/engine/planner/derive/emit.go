package derive

import (
	"context"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// division describes how a table is divided among the batches of a stage.
type division struct {
	Read
	// key lists the columns of the hash key. Each column has the type to which it is cast for hashing.
	key []*workpb.Column
	// needed means that a key value can appear in the answer only if it occurs in this table.
	needed bool
}

// standFor registers a placeholder table that represents a division, and returns the placeholder's name.
func (s *spreader) standFor(d division) string {
	name := s.newName()
	s.divided[name], s.relations[name] = d, d.Relation
	return name
}

// mark replaces each table that w divides with a placeholder table. Later, emit recognizes the divided tables by
// these names, even if the query was rewritten.
func (s *spreader) mark(query node, w way) {
	c, tables := w.choice, tablesBelow(query)
	relations := make([]*Relation, len(tables))
	for i, t := range tables {
		relations[i] = s.relations[tableName(t)]
	}
	for i, t := range tables {
		key, divided := c.Tables[i]
		if !divided {
			continue
		}
		d := division{Read: Read{Relation: relations[i], Mode: forward}, needed: slices.Contains(w.needed, i)}
		d.MaySplit = slices.Contains(w.splits, i)
		for k, index := range key {
			typ := relations[c.Types[k].Table].Columns[c.Types[k].Index].GetType()
			d.Mode = hashed
			d.key = append(d.key, &workpb.Column{Name: d.Columns[index].GetName(), Type: typ})
		}
		d.Key = computedKeys.ReplaceAllString(strings.Join(format.NamesOf(d.key), ", "), "an expression")
		if d.partial {
			d.Key = "the group key"
		}
		t["alias"] = alias(t)
		t["table_name"] = s.standFor(d)
	}
}

// oneBatch returns a stage that answers a query in one batch.
func (s *spreader) oneBatch(ctx context.Context, query node, reason string) (*Stage, error) {
	var input *Relation
	// Choose the stage's input. Prefer a table whose Whole field is false, because a stage can read such a table
	// only as its input. Among equal candidates, take the largest.
	for _, t := range tablesBelow(query) {
		if r := s.relations[tableName(t)]; input == nil || input.Whole && !r.Whole || input.Whole == r.Whole && r.Bytes > input.Bytes {
			input = r
		}
	}
	if input == nil {
		return nil, unsplittable("a subquery without a table must run only once")
	}
	name := s.standFor(division{Read: Read{Relation: input, Mode: all}})
	for _, t := range tablesBelow(query) {
		if s.relations[tableName(t)] == input {
			t["alias"] = alias(t)
			t["table_name"] = name
		}
	}
	return s.emit(ctx, query, protocol.OneBatchLabel+reason)
}

// emit returns the stage that runs a query. The query's divided tables must already be replaced with placeholders
// (see mark). If a table needs an exchange, emit first adds the stage that writes the exchange.
func (s *spreader) emit(ctx context.Context, query node, reason string) (stage *Stage, err error) {
	stage = &Stage{Reason: reason}
	stage.Result, err = s.describe(ctx, query, nil)
	if err != nil {
		return nil, err
	}
	if err := s.exchange(ctx, query); err != nil {
		return nil, err
	}
	tables := tablesBelow(query)
	input := ""
	for _, t := range tables {
		if d, ok := s.divided[tableName(t)]; ok && (input == "" || d.Bytes > stage.Input.Bytes) {
			input = tableName(t)
			stage.Input = d.Read
		}
	}
	for _, t := range tables {
		read := Read{Relation: s.relations[tableName(t)], Mode: all}
		if d, ok := s.divided[tableName(t)]; ok {
			read = d.Read
		}
		name := microBatch
		if tableName(t) != input {
			name = read.Name
			if !slices.Contains(stage.Tables, read) {
				stage.Tables = append(stage.Tables, read)
			}
			if read.Mode == all {
				stage.RepeatedBytes += read.Bytes
			}
		}
		t["alias"] = alias(t)
		t["table_name"] = name
	}
	// If a batch reads all of the input, the stage has only that one batch.
	stage.One = stage.Input.Mode == all
	if !stage.One {
		stage.Reason = divisionReason(stage, reason)
	}
	stage.Query, err = printOne(ctx, s.q, query)
	return stage, err
}

// divisionReason explains why a stage may run as several batches. The `more` argument is an extra sentence, or
// empty.
func divisionReason(stage *Stage, more string) string {
	var sentences []string
	switch joins := slices.ContainsFunc(stage.Tables, func(r Read) bool { return r.Mode == hashed }); {
	case joins:
		sentences = append(sentences, "rows that can match have the same key, and so are in one batch")
	case stage.Input.Mode == hashed:
		sentences = append(sentences, "all rows of a group have the same key, and so are in one batch")
	case len(stage.Tables) > 0:
		sentences = append(sentences, "one table is split, and each batch has all rows of the others")
	case more == "":
		sentences = append(sentences, "rows are filtered and projected")
	}
	if more != "" {
		sentences = append(sentences, more)
	}
	return strings.Join(sentences, "; ")
}
