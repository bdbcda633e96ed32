package planner

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// hasPathColumns reports whether columns may come from the files' paths. Only a query can add such columns.
func (p *planner) hasPathColumns() bool {
	return p.spec.GetSource().GetFilename() || len(folderKeys(p.spec.GetSource(), p.allFiles())) > 0
}

// placeOf returns a minimal Part for a file. It has just enough information to compute the columns that come from
// the file's path: filename and the folder columns.
func placeOf(src *pb.Source, f *workpb.Fragment) processor.Part {
	return processor.Part{Given: f.GetName(), Folders: source.Folders(src, f)}
}

// folderKeys returns the sorted column names in paths such as country=AT/year=2026/x.csv. As in DuckDB, it returns
// nothing unless the paths of all files have the same column names.
func folderKeys(src *pb.Source, fragments []*workpb.Fragment) (common []string) {
	for i, f := range fragments {
		var keys []string
		for key := range format.FolderValues(source.Folders(src, f)) {
			keys = append(keys, key)
		}
		slices.Sort(keys)
		keys = slices.Compact(keys)
		if len(keys) == 0 || i > 0 && !slices.Equal(keys, common) {
			return nil
		}
		common = keys
	}
	return common
}

// folderType returns the type of a column that comes from folder names. It prefers the type that the job declares,
// then the type that Millrace has recorded in the files, and otherwise guesses from the names.
func (p *planner) folderType(ctx context.Context, name string) string {
	if declared := format.Find(p.declaredFolders, name); declared != nil {
		return declared.GetType()
	}
	if p.spec.GetSource().GetAllText() {
		return "VARCHAR"
	}
	if typ := p.recordedFolderType(ctx, name); typ != "" {
		return typ
	}
	return p.inheritFolderType(name, reader.FolderType(p.folderValues(name)))
}

// recordedFolderType returns the type that the files' metadata records for a column that comes from folder names.
// It returns "" if no usable type is recorded.
func (p *planner) recordedFolderType(ctx context.Context, name string) string {
	if typ := p.recorded(func(s *source.Shape) string { return s.Folders[name] }); typ != "" && derive.IsTypeName(typ) {
		columns, err := p.queries.Describe(ctx, duckdb.SelectNulls([]*workpb.Column{{Name: name, Type: typ}}))
		// Check that the values still fit. Other programs keep the recorded type even if they write the rows into
		// differently named folders.
		if err == nil && len(columns) == 1 && p.queries.CheckTexts(ctx, columns[0], p.folderValues(name)) == nil {
			return columns[0].GetType()
		}
	}
	return ""
}

// folderValues returns the values of a column in the names of folders, without NULLs.
func (p *planner) folderValues(name string) (values []string) {
	for _, f := range p.allFiles() {
		if value, ok := format.PlaceValue(placeOf(p.spec.GetSource(), f), name); ok {
			values = append(values, value)
		}
	}
	return slices.Compact(values)
}

// declareFolder records the type that the job declares for a folder column. It fails unless all of the column's
// values fit that type.
func (p *planner) declareFolder(ctx context.Context, c *workpb.Column) error {
	if err := p.queries.CheckTexts(ctx, c, p.folderValues(c.GetName())); err != nil {
		return processor.Fatal("source.types: in the names of folders, %s", strings.TrimPrefix(err.Error(), "Invalid Input Error: "))
	}
	p.declaredFolders = append(p.declaredFolders, c)
	return nil
}

// keepsOwn reports whether a column inside the files takes precedence over a folder column with the same name. It
// is false if the files have no such column, or if the job sets hive_partitioning explicitly.
func (p *planner) keepsOwn(name string) bool {
	return !p.spec.GetSource().GetHivePartitioning() && format.Find(p.plan.GetColumns(), name) != nil
}

// fromFolders reports whether a column has its values from folder names.
func (p *planner) fromFolders(name string) bool {
	keys := folderKeys(p.spec.GetSource(), p.allFiles())
	return !p.keepsOwn(name) && slices.ContainsFunc(keys, func(key string) bool { return sqlname.Equal(key, name) })
}

// addFilename adds the column filename, if the source asks for it.
func (p *planner) addFilename() error {
	if !p.spec.GetSource().GetFilename() {
		return nil
	}
	if format.Find(p.columns, "filename") != nil {
		return processor.Fatal("the option filename adds a column filename, but the files have one: leave the option out")
	}
	p.columns = append(p.columns, &workpb.Column{Name: "filename", Type: "VARCHAR"})
	return nil
}

// addFolders adds the columns that come from folder names. If such a column overrides a column inside the files,
// it also takes over that column's position.
func (p *planner) addFolders(ctx context.Context) {
	for _, name := range folderKeys(p.spec.GetSource(), p.allFiles()) {
		folder := &workpb.Column{Name: name, Type: p.folderType(ctx, name)}
		switch at := slices.IndexFunc(p.columns, func(c *workpb.Column) bool { return sqlname.Equal(c.GetName(), name) }); {
		case p.keepsOwn(name):
			p.source.Note(note.SkippedFolderNames.New("column", name))
			continue
		case at < 0:
			p.columns = append(p.columns, folder)
		// Skip this name, because an earlier folder column has the same name in a different case.
		case at >= len(p.plan.Columns):
			continue
		default:
			p.columns[at] = folder
			p.plan.Columns[at] = &workpb.Column{Name: name + " (in the file)", Type: "VARCHAR"}
		}
		p.folders = append(p.folders, folder)
	}
}

// leaveOut drops the files that a query's condition rules out by their file name or folder columns. It always
// keeps one file, which provides the columns.
func (p *planner) leaveOut(ctx context.Context, d *derive.Derivation) error {
	if p.spec.GetFollow() != nil {
		return nil // a stream finds its files while it runs, so there are none to drop yet
	}
	if p.listed() != nil && format.Find(p.plan.GetColumns(), source.Content) == nil {
		return nil // the job opens no file, so dropping files would save nothing
	}
	var now int64
	if d.ReadsClock {
		now = p.clock()
	}
	all := p.allFiles()
	if len(p.heldBack) > 0 {
		if needed, _ := p.filterFiles(ctx, p.heldBack, p.folders, d.FileCondition, now); len(needed) > 0 {
			return errHeldBack
		}
		p.heldBack = nil
	}
	p.plan.Fragments, _ = p.filterFiles(ctx, p.plan.GetFragments(), p.folders, d.FileCondition, now)
	if len(p.plan.Fragments) == 0 {
		p.plan.Fragments = all[:min(len(all), 1)]
	}
	if left := len(all) - len(p.plan.Fragments); left > 0 {
		p.plan.Notes = append(p.plan.Notes, leftOutNote(left, len(all)))
	}
	return ctx.Err()
}

func leftOutNote(left, all int) *pb.Note {
	return planDetail(fmt.Sprintf("%d of %d files can't match, and are not read", left, all))
}

// filterFiles splits files into those that pass a condition on their names and folder columns, and those that
// don't. If evaluating the condition causes an error, all files are kept.
func (p *planner) filterFiles(
	ctx context.Context, fragments []*workpb.Fragment, folders []*workpb.Column, condition string, now int64,
) (kept, others []*workpb.Fragment) {
	rows := make([]string, len(fragments))
	const index = `"file/index"` // can't clash with a folder column, whose name has no slash
	columns := folders
	names := []string{index}
	if format.Find(columns, "filename") == nil {
		columns = slices.Concat(columns, format.LineColumns()[1:2])
	}
	listed := p.listed()
	for _, c := range slices.Concat(columns, listed) {
		names = append(names, duckdb.QuoteName(c.GetName()))
	}
	for i, f := range fragments {
		values := []string{fmt.Sprint(i)}
		for _, c := range columns {
			values = append(values, fmt.Sprintf("CAST(%s AS %s)", sql.PathValue(placeOf(p.spec.GetSource(), f), c.GetName()), c.GetType()))
		}
		if listed != nil {
			values = append(values, duckdb.QuoteString(f.GetName()), fmt.Sprint(f.GetSizeBytes(), "::BIGINT"))
		}
		rows[i] = "(" + strings.Join(values, ", ") + ")"
	}
	matching, err := p.queries.RowsAt(duckdb.WithoutLimit(ctx), now, fmt.Sprintf("SELECT %s FROM (VALUES %s) files(%s) WHERE %s ORDER BY 1",
		index, strings.Join(rows, ", "), strings.Join(names, ", "), condition))
	if err != nil {
		return fragments, nil
	}
	for i, f := range fragments {
		if len(kept) < len(matching) && matching[len(kept)][0] == strconv.Itoa(i) {
			kept = append(kept, f)
		} else {
			others = append(others, f)
		}
	}
	return kept, others
}
