package planner

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/endpoint"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/bound"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// carriedPart names the part of a bookmark that describes the queries whose state is carried over from run to run.
// Each query's state is in a separate part, whose name is carriedPart plus the query's number.
const carriedPart = "carried"

// carriesEntry is the entry in a bookmark's definition that says which state is carried over between runs. The
// other constants are its possible values. The entry is absent until a run has read input.
const carriesEntry, carriesNothing, carriesKeys, carriesTotals = "carries", "nothing", "keys", "totals"

func (p *planner) carriedSoFar() string { return p.bookmark.Head.GetDefinition()[carriesEntry] }

func (p *planner) hasTotals() bool { return p.carriedSoFar() == carriesTotals }

func (p *planner) hasState() bool { return p.hasTotals() || p.carriedSoFar() == carriesKeys }

func carriedDiffers(reason string, args ...any) error {
	return processor.Refuse(note.CarriedDiffers.New("reason", fmt.Sprintf(reason, args...)))
}

const otherQuery = "the query groups, filters or aggregates its input in another way than in earlier runs"

// continueState checks that the state saved by earlier runs has the same meaning as this run's state. It returns
// the columns of the saved state.
func (b *builder) continueState(ctx context.Context, d *derive.Derivation, c *derive.Carried) ([]*workpb.Column, error) {
	now, typed, err := b.describeState(ctx, d, c)
	if err != nil {
		return nil, err
	}
	b.carried = append(b.carried, now)
	if b.carriedSoFar() == "" {
		return c.State, nil
	}
	all := b.increment.carried.GetQueries()
	if len(all) < len(b.carried) {
		return nil, carriedDiffers(otherQuery)
	}
	switch earlier := all[len(b.carried)-1]; {
	case b.changedQuery && b.bookmark.GetRetry():
		return nil, processor.Fatal("a later run has changed the query, so this job can't add to its result: put the records into a new input file")
	// A different digest alone doesn't mean a different query, because types and paths also change the digest.
	case b.changedQuery && earlier.GetDigest() != now.GetDigest():
		return nil, carriedDiffers(otherQuery)
	case earlier.GetTimeZone() != "" && earlier.GetTimeZone() != b.timeZone():
		return nil, carriedDiffers("earlier runs had --time-zone %s, and this one has %s", earlier.GetTimeZone(), b.timeZone())
	default:
		return earlier.GetState(), b.checkStateTypes(earlier, now, typed)
	}
}

func (p *planner) timeZone() string {
	return strings.TrimPrefix(cmp.Or(p.spec.GetTimeZone(), "UTC"), "Etc/")
}

// describeState returns the bookmark's description of the state that the current stage's query carries over
// between runs. The result typed names the numeric input columns for which a wider type may change the query's
// answer.
func (b *builder) describeState(
	ctx context.Context, d *derive.Derivation, c *derive.Carried,
) (_ *bookmarkpb.CarriedQuery, typed []string, _ error) {
	on := &derive.Dependence{}
	stages := []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: c.Source}}}
	err := on.Add(ctx, b.queries, c.Source, d.BatchColumns, bound.Copied)
	for _, n := range b.last.ancestors() {
		stages = append(stages, proto.CloneOf(n.stage))
		keepDefinition(lastOf(stages))
		// For an earlier query, consider only the columns that it computes. The columns that it merely copies are
		// accounted for by the next query.
		if query := n.derived; query != nil && n.covers == newInput {
			err = cmp.Or(err, on.Add(ctx, b.queries, query.Whole, query.BatchColumns, bound.Computed))
		}
	}
	if on.Clock {
		return nil, nil, processor.Refuse(note.CarriedClock.New("stage", b.name))
	}
	source := &pb.JobSpec{Stages: stages}
	if slices.ContainsFunc(stages, jobspec.RunsUsersCode) { // a query's text already has the values of its parameters
		source.Params = b.spec.GetParams()
	}
	state := &bookmarkpb.CarriedQuery{Digest: hashOf(source), State: c.State, Inputs: on.Inputs}
	if on.TimeZone {
		state.TimeZone = b.timeZone()
	}
	return state, on.Typed, err
}

// ancestors returns the stages that a node reads, directly or through others.
func (n *node) ancestors() []*node {
	all := []*node{n}
	for i := 0; i < len(all); i++ {
		for _, read := range all[i].reads {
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
func (b *builder) checkStateTypes(earlier, now *bookmarkpb.CarriedQuery, typed []string) error {
	if old, names := format.NamesOf(earlier.GetInputs()), format.NamesOf(now.GetInputs()); !slices.EqualFunc(old, names, sqlname.Equal) {
		return carriedDiffers("earlier runs used the columns %.300q, and this one uses %.300q", strings.Join(old, ", "), strings.Join(names, ", "))
	}
	if !slices.Equal(format.NamesOf(earlier.GetState()), format.NamesOf(now.GetState())) {
		return carriedDiffers(otherQuery)
	}
	wasEmpty := false
	for i, c := range now.GetInputs() {
		sampled := format.Find(b.increment.earlier.GetColumns(), c.GetName())
		switch old := earlier.GetInputs()[i].GetType(); {
		case old == c.GetType():
		case sampled.GetEmpty() && sampled.GetType() == old:
			wasEmpty = true
		case !derive.Widens(old, c.GetType()) || slices.Contains(typed, c.GetName()):
			return carriedDiffers("they have the column %.60q as %.60s, and this job reads it as %.60s (--types declares it)", c.GetName(), old, c.GetType())
		}
	}
	for i, c := range now.GetState() {
		old := earlier.GetState()[i].GetType()
		// Don't widen a column that may be part of the output table's key. As text, 1.0 and 1 would be different
		// keys.
		mayBeTableKey := derive.IsKey(c) && len(b.tableKey()) > 0
		if converts := wasEmpty || derive.Widens(old, c.GetType()) && !mayBeTableKey; old != c.GetType() && !converts {
			return carriedDiffers("they have a value as %.60s, and this job computes it as %.60s", old, c.GetType())
		}
	}
	return nil
}

// draftCarried records in the bookmark's draft which state an incremental job carries over between runs. Call it
// once the stages have their final numbers.
func (b *builder) draftCarried() error {
	if b.increment == nil {
		return nil
	}
	d := b.bookmark
	carries := carriesNothing
	d.ReplacesResult = b.last.covers == allInput
	if d.ReplacesResult {
		carries = carriesTotals
	} else if len(b.carried) > 0 {
		carries = carriesKeys
	}
	isAlike := carries == b.carriedSoFar() && len(b.carried) == len(b.increment.carried.GetQueries())
	if b.carriedSoFar() != "" && !isAlike {
		return carriedDiffers(otherQuery)
	}
	d.Definition[carriesEntry] = carries
	if next := (&bookmarkpb.CarriedQueries{Queries: b.carried}); !proto.Equal(next, b.increment.carried) {
		d.Replace(carriedPart, next)
	}
	for i, stage := range b.stages {
		if slices.ContainsFunc(stage.GetSteps(), func(s *workpb.Step) bool { return s.GetSave() != nil }) {
			d.ChangeStages = append(d.ChangeStages, uint32(i+1))
		}
	}
	if !d.ReplacesResult {
		if jobspec.SavesBinaryFile(b.spec.GetSink()) {
			return processor.Refuse(note.RowsNeedFolder.New())
		}
		return nil
	}
	// Check the time zone too, because a different zone counts as a changed query.
	return cmp.Or(b.checkTimeZone(), b.checkTotalsSink(endpoint.OutputOf(b.spec.GetSink())))
}
