package planner

import (
	"cmp"
	"context"
	"maps"
	"regexp"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Files such as app.log are read as lines. If a query can't be bound to these lines, and they look like JSON or
// CSV, the job is planned again with that format. So a job that works with lines always gets lines.

// lacksColumns matches the failures that other columns may mend: those of a query, --partition-by and --types.
var lacksColumns = regexp.MustCompile(`Binder Error|its columns are line\b|the input is lines`)

// innerFormats returns the formats to try after planning has failed, by table name. The source's name is "". The
// result omits the inputs that a program or a function reads, and is empty in the second try.
func (p *planner) innerFormats(failed error) map[string]pb.Format {
	if failed == nil || p.linesAs != nil || !lacksColumns.MatchString(failed.Error()) {
		return nil
	}
	found := map[string]pb.Format{}
	add := func(files *planner) {
		if files.sniffed == nil || files.sniffed.Format != pb.Format_FORMAT_LINES {
			return
		}
		if f := cmp.Or(files.sniffed.Inner, files.source.EarlierFormat); formats.Of(f).Types == formats.Guessed {
			found[files.tableName] = f
		}
	}
	if p.onlyQuery() != "" {
		add(p)
	}
	onlyQueries := !slices.ContainsFunc(jobspec.Stages(p.spec), func(s *pb.Stage) bool { return s.GetSql() == "" })
	for t, files := range p.described {
		if onlyQueries || !slices.Contains(p.named, t) {
			add(files)
		}
	}
	return found
}

// runWithInner plans the job again with the result of innerFormats. If that fails too, and a query names the column
// line, it returns the first failure.
func (p *planner) runWithInner(ctx context.Context, inner map[string]pb.Format, first error) (*workpb.Plan, error) {
	again := p.again()
	again.linesAs = inner
	plan, err := again.run(ctx)
	if err != nil && ctx.Err() == nil && p.mentionsLine() {
		return nil, first
	}
	return plan, err
}

// noteUnreadColumns warns of a table that stays lines although it looks like JSON or CSV. In a subquery, a name that
// the lines lack can mean a column of the outer table, so the query doesn't fail, and there is no second try.
func (p *planner) noteUnreadColumns() {
	inputs := slices.Collect(maps.Values(p.described))
	if p.sniffed != nil {
		inputs = append(inputs, p)
	}
	if len(inputs) < 2 || p.mentionsLine() {
		return
	}
	slices.SortFunc(inputs, func(a, b *planner) int { return cmp.Compare(a.tableName, b.tableName) })
	for _, files := range inputs {
		if s := files.sniffed; s != nil && s.Format == pb.Format_FORMAT_LINES && s.Inner != pb.Format_FORMAT_UNSPECIFIED {
			p.addNote(note.UnreadColumns.New("file", files.nameOf(0), "format", jobspec.ShortName(s.Inner)))
		}
	}
}

// mentionsLine reports whether a query names the column that lines have.
func (p *planner) mentionsLine() bool {
	return catalog.Mentions(p.spec, func(word string) bool { return sqlname.Equal(word, "line") })
}
