package command

import (
	"context"
	"errors"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// ItemLister lists the values that each invocation of a program would get, without starting any process. The planner of
// an incremental job uses it to find the records that need an invocation. It identifies a record by its key, which
// consists of the values that reach the program.
type ItemLister struct {
	// Step is the program.
	Step *workpb.CommandStep
	// ExtraTemplate is another template that is filled in from the same items, such as the name of their output files.
	// The columns that it uses are part of the key too.
	ExtraTemplate string
	// Visit is called for each record. The key holds the record's values that the placeholders refer to. It is nil
	// if the record can't be parsed.
	Visit func(key []string, value func() processor.InvocationInput) error
	// Columns and KeyColumns are set by Run. Columns has the column name for each entry of
	// InvocationInput.ColumnValues. KeyColumns has the column name for each entry of the key that Visit gets.
	Columns, KeyColumns []string

	keyColumnIndexes []int // the key's columns; nil if the key is the whole record
}

// Run visits the records of an input.
func (l *ItemLister) Run(ctx context.Context, a *processor.Attempt, in processor.Input, _ processor.Output) error {
	batch := &perItemBatch{
		placeholderExpander: placeholderExpander{program: newUnstartableProgram(l.Step), attempt: a},
		in:                  in,
		extraTemplate:       l.ExtraTemplate,
	}
	batch.handleItem = func(_ context.Context, item inputItem) error { return l.visitItem(batch, item) }
	for _, part := range in.Parts {
		if err := batch.processPart(ctx, part); err != nil {
			return err
		}
	}
	return nil
}

// visitItem computes an item's key, and passes it to Visit.
func (l *ItemLister) visitItem(batch *perItemBatch, item inputItem) error {
	if l.Columns == nil {
		l.chooseKeyColumns(batch)
	}

	batch.nextItemIndex++
	values, err := item.placeholderValues()
	v := processor.InvocationInput{SequenceNumber: batch.nextItemIndex, WholeRecordValues: values.WholeItem, ColumnValues: values.Columns}
	key := values.WholeItem
	switch _, isUnreadable := errors.AsType[invocationError](err); {
	case isUnreadable:
		v.InvalidReason = err.Error()
		key = nil
	case err != nil:
		return err
	case l.keyColumnIndexes != nil:
		key = make([]string, len(l.keyColumnIndexes))
		for i, column := range l.keyColumnIndexes {
			key[i] = v.ColumnValues[column]
		}
	}

	return l.Visit(key, func() processor.InvocationInput {
		// Get the record's position only on demand, because locating a row in its file is slow.
		record := item.asBadRecord()
		v.File = record.File
		v.Offset = record.Offset
		v.Record = record.Record
		return v
	})
}

// chooseKeyColumns decides which columns form the key that identifies a record. It takes only the columns that
// placeholders use, sorted by name. The key then stays the same if the user adds, edits or reorders other columns.
func (l *ItemLister) chooseKeyColumns(batch *perItemBatch) {
	l.Columns = batch.columnNames
	switch isJSON := batch.in.Format == pb.Format_FORMAT_JSON; {
	case batch.in.Format == pb.Format_FORMAT_LINES, isJSON && batch.commandTemplate.UsesWholeItem():
		// Name the key column "1", which is also the name of a single list of values given in the job. The key
		// then stays the same if the user moves that list into a file.
		l.KeyColumns = []string{"1"}
		return
	case batch.commandTemplate.UsesWholeItem():
		l.KeyColumns = batch.columnNames
		return
	}

	l.keyColumnIndexes = []int{}
	for i := range batch.columnNames {
		if batch.commandTemplate.UsesColumn(i) || batch.columnNames.ReferencesColumn(l.ExtraTemplate, i) {
			l.keyColumnIndexes = append(l.keyColumnIndexes, i)
		}
	}
	slices.SortFunc(l.keyColumnIndexes, func(a, b int) int { return strings.Compare(batch.columnNames[a], batch.columnNames[b]) })
	for _, i := range l.keyColumnIndexes {
		l.KeyColumns = append(l.KeyColumns, batch.columnNames[i])
	}
}

// processPreselectedItems runs the program for records that an ItemLister has found.
func (b *perItemBatch) processPreselectedItems(ctx context.Context) error {
	if err := b.parseCommandForColumns(format.ColumnNames(b.in.Columns)); err != nil {
		return err
	}
	for _, v := range b.in.PreselectedItems {
		// Set the part's name, so that MILLRACE_FILE names the record's file.
		b.in.Parts = []processor.Part{{Name: v.File}}
		err := b.handleItem(ctx, inputItem{
			asBadRecord: func() *processor.BadRecord { return format.NewBadRecord(v.File, v.Offset, v.Record, "") },
			placeholderValues: func() (_ placeholder.Values, err error) {
				if v.InvalidReason != "" {
					err = invocationError{processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "%s", v.InvalidReason)}
				}
				return placeholder.Values{WholeItem: v.WholeRecordValues, Columns: v.ColumnValues, ItemNumber: v.SequenceNumber}, err
			},
		})
		if err != nil {
			return err
		}
	}
	return nil
}
