package sqlsplit

import (
	"context"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file turns a parse tree into a Stage, in two steps. First, each table that a strategy divides is renamed to a
// placeholder, which records how the table is divided and survives further rewrites of the query. Then buildStage adds
// the exchanges that the placeholders need, and renames the largest divided table to `batch`, the stage's input.

// dividedTable describes how a table is divided among the batches of a stage.
type dividedTable struct {
	TableRead
	// hashKeyColumns lists the columns of the hash key. Each column has the type to which it is cast for hashing.
	hashKeyColumns []*workpb.Column
	// boundsResultKeys means that a key value can appear in the result only if it occurs in this table.
	boundsResultKeys bool
}

// addPlaceholderTable registers a placeholder table that represents a division, and returns the placeholder's name.
func (s *stagePlanner) addPlaceholderTable(d dividedTable) string {
	name := s.newTableName()
	s.dividedByPlaceholder[name], s.relationsByName[name] = d, d.Relation
	return name
}

// replaceDividedTables replaces each table that a strategy divides with a placeholder table. Later, buildStage
// recognizes the divided tables by these names, even if the query was rewritten.
func (s *stagePlanner) replaceDividedTables(query node, strategy divisionStrategy) {
	c, tables := strategy.tableKeys, allTableRefs(query)
	relations := make([]*Relation, len(tables))
	for i, t := range tables {
		relations[i] = s.relationsByName[tableName(t)]
	}

	for i, t := range tables {
		key, divided := c.KeyColumnsByTable[i]
		if !divided {
			continue
		}

		// A table without key columns is split at arbitrary rows, and any other by the hash of its key.
		d := dividedTable{
			TableRead:        TableRead{Relation: relations[i], Mode: readModeForward},
			boundsResultKeys: slices.Contains(strategy.keyBoundingTables, i),
		}
		d.MaySplitHotKeys = slices.Contains(strategy.skewSplittableTables, i)
		for k, index := range key {
			typ := relations[c.KeyTypeColumns[k].Table].Columns[c.KeyTypeColumns[k].Index].GetType()
			d.Mode = readModeHash
			d.hashKeyColumns = append(d.hashKeyColumns, &workpb.Column{Name: d.Columns[index].GetName(), Type: typ})
		}
		d.KeyDescription = computedKeyPattern.ReplaceAllString(strings.Join(format.ColumnNames(d.hashKeyColumns), ", "), "an expression")
		if d.holdsPartials {
			d.KeyDescription = "the group key"
		}

		t["alias"] = aliasOrName(t)
		t["table_name"] = s.addPlaceholderTable(d)
	}
}

// buildOneBatchStage returns a stage that runs a query in one batch.
func (s *stagePlanner) buildOneBatchStage(ctx context.Context, query node, reason string) (*Stage, error) {
	var input *Relation
	// Choose the stage's input. Prefer a table that can't be broadcast, because a stage can read such a table
	// only as its input. Among equal candidates, take the largest.
	for _, t := range allTableRefs(query) {
		switch r := s.relationsByName[tableName(t)]; {
		case input == nil, input.CanBroadcast && !r.CanBroadcast:
			input = r
		case input.CanBroadcast == r.CanBroadcast && r.EstimatedBytes > input.EstimatedBytes:
			input = r
		}
	}
	if input == nil {
		return nil, unsplittableError("a subquery without a table must run only once")
	}

	name := s.addPlaceholderTable(dividedTable{TableRead: TableRead{Relation: input, Mode: readModeAll}})
	for _, t := range allTableRefs(query) {
		if s.relationsByName[tableName(t)] == input {
			t["alias"] = aliasOrName(t)
			t["table_name"] = name
		}
	}
	return s.buildStage(ctx, query, protocol.SingleBatchReasonPrefix+reason)
}

// buildStage returns the stage that runs a query. The query's divided tables must already be replaced with placeholders
// (see replaceDividedTables). If a table needs an exchange, buildStage first adds the stage that writes the exchange.
func (s *stagePlanner) buildStage(ctx context.Context, query node, reason string) (stage *Stage, err error) {
	stage = &Stage{Reason: reason}
	stage.ResultColumns, err = s.resultColumns(ctx, query, nil)
	if err != nil {
		return nil, err
	}
	if err := s.addExchangeStages(ctx, query); err != nil {
		return nil, err
	}

	// The largest divided table becomes the stage's input.
	tables := allTableRefs(query)
	input := ""
	for _, t := range tables {
		if d, ok := s.dividedByPlaceholder[tableName(t)]; ok && (input == "" || d.EstimatedBytes > stage.Input.EstimatedBytes) {
			input = tableName(t)
			stage.Input = d.TableRead
		}
	}

	// Rename that table to `batch`. The other tables get their real names back, and become additional inputs.
	for _, t := range tables {
		read := TableRead{Relation: s.relationsByName[tableName(t)], Mode: readModeAll}
		if d, ok := s.dividedByPlaceholder[tableName(t)]; ok {
			read = d.TableRead
		}
		name := batchTableName
		if tableName(t) != input {
			name = read.Name
			if !slices.Contains(stage.OtherInputs, read) {
				stage.OtherInputs = append(stage.OtherInputs, read)
			}
			if read.Mode == readModeAll {
				stage.BroadcastBytes += read.EstimatedBytes
			}
		}
		t["alias"] = aliasOrName(t)
		t["table_name"] = name
	}

	// If a batch reads all of the input, the stage has only that one batch.
	stage.IsOneBatch = stage.Input.Mode == readModeAll
	if !stage.IsOneBatch {
		stage.Reason = explainDivision(stage, reason)
	}
	stage.Query, err = printQuery(ctx, s.querier, query)
	return stage, err
}

// explainDivision explains why a stage may run as several batches. The `more` argument is an extra sentence, or
// empty.
func explainDivision(stage *Stage, more string) string {
	var sentences []string
	switch joins := slices.ContainsFunc(stage.OtherInputs, func(r TableRead) bool { return r.Mode == readModeHash }); {
	case joins:
		sentences = append(sentences, "rows that can match have the same key, and so are in one batch")
	case stage.Input.Mode == readModeHash:
		sentences = append(sentences, "all rows of a group have the same key, and so are in one batch")
	case len(stage.OtherInputs) > 0:
		sentences = append(sentences, "one table is split, and each batch has all rows of the others")
	case more == "":
		sentences = append(sentences, "rows are filtered and projected")
	}
	if more != "" {
		sentences = append(sentences, more)
	}
	return strings.Join(sentences, "; ")
}
