package planner

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An incremental job with an aggregate or a DISTINCT saves that query's state for the next run. The state is usable
// only if the next run computes the same thing, so the bookmark also stores a fingerprint of each such query: a digest
// of the stages that feed the state, the types of their columns, and the time zone if it matters. This file computes
// the fingerprints, and refuses a job whose fingerprints don't match the saved ones.

// statefulQueriesPart names the part of a bookmark that describes the queries whose state is carried over from run to
// run. Each query's state is in a separate part, whose name is statefulQueriesPart plus the query's number.
const statefulQueriesPart = "carried"

// stateKindEntry is the entry in a bookmark's definition that says which state is carried over between runs. The
// other constants are its possible values. The entry is absent until a run has read input.
const stateKindEntry, stateKindNone, stateKindDistinctKeys, stateKindTotals = "carries", "nothing", "keys", "totals"

func (p *planner) savedStateKind() string {
	return p.bookmark.BaseCommit.GetDefinition()[stateKindEntry]
}

func (p *planner) hasSavedTotals() bool { return p.savedStateKind() == stateKindTotals }

func (p *planner) hasSavedState() bool {
	return p.hasSavedTotals() || p.savedStateKind() == stateKindDistinctKeys
}

func errIncompatibleState(reason string, args ...any) error {
	return processor.FatalWithNote(note.CarriedDiffers.New("reason", fmt.Sprintf(reason, args...)))
}

const queryChangedReason = "the query groups, filters or aggregates its input in another way than in earlier runs"

// registerQueryState checks that the state saved by earlier runs has the same meaning as this run's state. It returns
// the columns of the saved state.
func (b *stageBuilder) registerQueryState(
	ctx context.Context, split *sqlsplit.SplitPlan, stateful *sqlsplit.IncrementalPlan,
) ([]*workpb.Column, error) {
	current, typeSensitive, err := b.fingerprintQueryState(ctx, split, stateful)
	if err != nil {
		return nil, err
	}
	b.statefulQueries = append(b.statefulQueries, current)

	if b.savedStateKind() == "" {
		return stateful.StateColumns, nil
	}
	all := b.incremental.savedQueries.GetQueries()
	if len(all) < len(b.statefulQueries) {
		return nil, errIncompatibleState(queryChangedReason)
	}

	switch earlier := all[len(b.statefulQueries)-1]; {
	case b.hasQueryChanged && b.bookmark.GetRetry():
		return nil, processor.Fatal("a later run has changed the query, so this job can't add to its result: put the records into a new input file")
	// A different digest alone doesn't mean a different query, because types and paths also change the digest.
	case b.hasQueryChanged && earlier.GetDigest() != current.GetDigest():
		return nil, errIncompatibleState(queryChangedReason)
	case earlier.GetTimeZone() != "" && earlier.GetTimeZone() != b.timeZone():
		return nil, errIncompatibleState("earlier runs had --time-zone %s, and this one has %s", earlier.GetTimeZone(), b.timeZone())
	default:
		return earlier.GetState(), b.checkStateTypes(earlier, current, typeSensitive)
	}
}

func (p *planner) timeZone() string {
	return strings.TrimPrefix(cmp.Or(p.spec.GetTimeZone(), "UTC"), "Etc/")
}

// fingerprintQueryState returns the bookmark's description of the state that the current stage's query carries over
// between runs. typeSensitive names the numeric input columns for which a wider type may change the query's result.
func (b *stageBuilder) fingerprintQueryState(
	ctx context.Context, split *sqlsplit.SplitPlan, stateful *sqlsplit.IncrementalPlan,
) (_ *bookmarkpb.CarriedQuery, typeSensitive []string, _ error) {
	dependencies := &sqlsplit.Dependencies{}
	stages := []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: stateful.SourceQuery}}}
	err := dependencies.AddQuery(ctx, b.sqlEngine, stateful.SourceQuery, split.BatchColumns, logicalplan.UseCopied)
	for _, n := range b.node.ancestors() {
		stages = append(stages, proto.CloneOf(n.stage))
		stripTunableOptions(lastOf(stages))
		// For an earlier query, consider only the columns that it computes. The columns that it merely copies are
		// accounted for by the next query.
		if query := n.queryAnalysis; query != nil && n.coverage == coversNewInput {
			err = cmp.Or(err, dependencies.AddQuery(ctx, b.sqlEngine, query.WholeQuery, query.BatchColumns, logicalplan.UseComputed))
		}
	}

	if dependencies.UsesClock {
		return nil, nil, processor.FatalWithNote(note.CarriedClock.New("stage", b.stageName))
	}

	source := &pb.JobSpec{Stages: stages}
	if slices.ContainsFunc(stages, jobspec.RunsUserCode) { // a query's text already has the values of its parameters
		source.Params = b.spec.GetParams()
	}
	state := &bookmarkpb.CarriedQuery{Digest: hashProto(source), State: stateful.StateColumns, Inputs: dependencies.InputColumns}
	if dependencies.UsesTimeZone {
		state.TimeZone = b.timeZone()
	}
	return state, dependencies.TypeSensitiveColumns, err
}

// ancestors returns the stages that a node reads, directly or through others.
func (n *jobNode) ancestors() []*jobNode {
	all := []*jobNode{n}
	for i := 0; i < len(all); i++ {
		for _, read := range all[i].dependencies {
			if read.stage != nil && !slices.Contains(all, read) {
				all = append(all, read)
			}
		}
	}
	return all[1:]
}

// checkStateTypes checks that the state's column types match those of earlier runs. It allows two changes. A
// numeric column may get a wider type, if the query's result doesn't depend on that type. A column that had no
// values may get any type.
func (b *stageBuilder) checkStateTypes(earlier, current *bookmarkpb.CarriedQuery, typeSensitive []string) error {
	savedNames, currentNames := format.ColumnNames(earlier.GetInputs()), format.ColumnNames(current.GetInputs())
	if !slices.EqualFunc(savedNames, currentNames, sqlname.Equal) {
		return errIncompatibleState("earlier runs used the columns %.300q, and this one uses %.300q",
			strings.Join(savedNames, ", "), strings.Join(currentNames, ", "))
	}
	if !slices.Equal(format.ColumnNames(earlier.GetState()), format.ColumnNames(current.GetState())) {
		return errIncompatibleState(queryChangedReason)
	}

	wasEmpty := false
	for i, c := range current.GetInputs() {
		sampled := format.FindColumn(b.incremental.savedSchema.GetColumns(), c.GetName())
		switch old := earlier.GetInputs()[i].GetType(); {
		case old == c.GetType():
		case sampled.GetEmpty() && sampled.GetType() == old, b.nestedFieldHadNoValues(c.GetName()):
			wasEmpty = true
		case !sqlsplit.IsWiderNumberType(old, c.GetType()) || slices.Contains(typeSensitive, c.GetName()):
			return errIncompatibleState("they have the column %.60q as %.60s, and this job reads it as %.60s (--types declares it)", c.GetName(), old, c.GetType())
		}
	}

	for i, c := range current.GetState() {
		old := earlier.GetState()[i].GetType()
		// Don't widen a column that may be part of the output table's key. As text, 1.0 and 1 would be different
		// keys.
		mayBeTableKey := sqlsplit.IsStateKey(c) && len(b.upsertKeyColumns()) > 0
		isConvertible := wasEmpty || sqlsplit.IsWiderNumberType(old, c.GetType()) && !mayBeTableKey
		if old != c.GetType() && !isConvertible {
			return errIncompatibleState("they have a value as %.60s, and this job computes it as %.60s", old, c.GetType())
		}
	}
	return nil
}

// nestedFieldHadNoValues reports whether the input's field at a path, such as user.age, was NULL in all earlier runs.
func (b *stageBuilder) nestedFieldHadNoValues(path string) bool {
	var observed []*workpb.Column
	for _, c := range b.incremental.savedSchema.GetColumns() {
		if c.GetShownType() != "" {
			observed = append(observed, &workpb.Column{Name: c.GetName(), Type: c.GetShownType()})
		}
	}
	return slices.ContainsFunc(format.LeafPaths(format.ToArrowSchema(observed)), func(leaf arrow.Field) bool {
		return sqlname.Equal(leaf.Name, path) && leaf.Type.ID() == arrow.NULL
	})
}

// recordStateInBookmark records in the bookmark's draft which state an incremental job carries over between runs. Call
// it once the stages have their final numbers.
func (b *stageBuilder) recordStateInBookmark() error {
	if b.incremental == nil {
		return nil
	}
	draft := b.bookmark
	stateKind := stateKindNone
	draft.ReplacesResult = b.node.coverage == coversAllInput
	if draft.ReplacesResult {
		stateKind = stateKindTotals
	} else if len(b.statefulQueries) > 0 {
		stateKind = stateKindDistinctKeys
	}

	isAlike := stateKind == b.savedStateKind() && len(b.statefulQueries) == len(b.incremental.savedQueries.GetQueries())
	if b.savedStateKind() != "" && !isAlike {
		return errIncompatibleState(queryChangedReason)
	}
	draft.Definition[stateKindEntry] = stateKind
	if next := (&bookmarkpb.CarriedQueries{Queries: b.statefulQueries}); !proto.Equal(next, b.incremental.savedQueries) {
		draft.ReplacePart(statefulQueriesPart, next)
	}

	for i, stage := range b.stages {
		if slices.ContainsFunc(stage.GetSteps(), func(s *workpb.Step) bool { return s.GetSave() != nil }) {
			draft.ChangeStages = append(draft.ChangeStages, uint32(i+1))
		}
	}

	if !draft.ReplacesResult {
		if jobspec.SavesNonAppendableFile(b.spec.GetSink()) {
			return processor.FatalWithNote(note.RowsNeedFolder.New())
		}
		return nil
	}
	// Check the time zone too, because a different zone counts as a changed query.
	if err := b.checkTimeZone(); err != nil {
		return err
	}
	return b.checkSinkReplacesTotals(connectorspec.TraitsForSink(b.spec.GetSink()))
}
