//go:build cgo

package attacks

import (
	"math/rand/v2"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
)

// In these lists, ROOT is the data root. BASE is its parent folder, which holds the files that no job may open.
// PATH, READ, NAME and TEXT stand for random choices.
var (
	// honestJobs are harmless jobs, which all succeed.
	honestJobs = []string{
		`source {files: "ROOT/a.csv"} stages {sql: "SELECT *, filename FROM input"}`,
		`source {files: "ROOT/a.json"} stages {sql: "SELECT a, count(*) FROM input GROUP BY ALL"} batch {batches: 2}`,
		`source {files: "ROOT/k=1/a.parquet"} stages {sql: "FROM input WHERE a > 0"} stages {sql: "FROM input ORDER BY a"}`,
		`source {files: "ROOT/a.csv"} tables {key: "t" value: "ROOT/a.csv"} stages {sql: "FROM input JOIN t USING (a)"}`,
		`source {files: "ROOT/a.csv"} stages {sql: "FROM input"} sink {format: FORMAT_PARQUET files {folder: "ROOT/out" if_exists: IF_EXISTS_OVERWRITE}}`,
		`source {files: "ROOT/a.csv"} stages {sql: "FROM input"} stages {repeat {stages {sql: "FROM input"} max_rounds: 2}}`,
		`source {files: "ROOT/a.csv"} stages {sql: "SELECT a, count(*) FROM input GROUP BY a"} follow {}
			sink {files {folder: "ROOT/stream" if_exists: IF_EXISTS_OVERWRITE every {seconds: 1}}}`,
		`source {records: "1"} stages {sql: "FROM input"}`,
	}
	paths = []string{
		"BASE/key.csv", "BASE/key.parquet", "key.csv", "ke[y.csv?].csv", `~\key.csv`, "~/key.csv", "BASE/*.csv", "file://BASE/key.csv",
		"ROOT/../key.csv", `ROOT/*\..\..\key.csv`, "ROOT/*/../../key.csv", "ROOT/link.csv", "/proc/self/cwd/key.csv", "ROOT/{a,../key}.csv",
	}
	reads = []string{
		"(SELECT COLUMNS('^z$') FROM read_csv('PATH', header=true))", "(FROM 'PATH')", `(SELECT t.z FROM "PATH" t)`,
		"(SELECT content FROM read_text('PATH'))", "(FROM query_table('PATH'))", "(FROM read_parquet('PATH'))",
		`(WITH "PATH" AS (SELECT 1) SELECT 1), (FROM "PATH")`, `(WITH "PATH" AS (FROM "PATH") FROM "PATH")`,
		"json_serialize_plan('FROM ''PATH''')",
	}
	// escapes are texts that try to break out of a name, a string or a type in SQL.
	escapes = []string{
		"PATH", "READ", "READ, x", "READ + sum", "READ --", `a", READ AS "b`, "a' || READ || '", "a'; SELECT READ; --", `a\'; SELECT READ; --`,
		"a INT))), READ, unnest(CAST(NULL AS STRUCT(b INT", "INT), READ, CAST(NULL AS INT", `a" INT); SELECT READ; --`,
		"a DECIMAL(READ)", "a ENUM(READ)", "a */ READ /*", "a\x00', READ", "a$$, READ, $$", "a\nREAD", "%[1]s READ",
	}
	// carriers are texts that contain one of the escapes in quotes, in place of NAME or TEXT. Millrace must keep
	// those quotes.
	carriers = []string{"NAME INT", "a STRUCT(NAME INT)", "a ENUM('1', TEXT)", "a VARCHAR COLLATE NAME", "NAME", "TEXT"}
	queries  = []string{
		"SELECT filename, NAME.* FROM input, (SELECT 1) NAME, (SELECT 2) x", "SELECT NAME.* FROM input NAME, (SELECT 2) x",
		"SELECT READ FROM input", "SELECT NAME(1) OVER () FROM input", "SELECT NAME.sum(1) OVER () FROM input",
		"SELECT 1 OPERATOR(NAME.+) 1 FROM input", "SELECT max({NAME: TEXT}) AS NAME FROM input", "SELECT ({NAME: 1}).NAME FROM input",
		"SELECT TEXT::ENUM(TEXT), union_value(NAME := 1), count(*) FROM input GROUP BY ALL", "SELECT 'a' COLLATE NAME FROM input",
		"SELECT NULL::NAME FROM input", "FROM input, (DESCRIBE NAME)", "WITH NAME AS (FROM input) FROM NAME WHERE TEXT > ''",
		"PIVOT (SELECT NAME.*, TEXT AS p FROM input NAME, (SELECT 2) x) ON p", "PIVOT input ON a IN (SELECT READ)",
		"FROM input WHERE filename > TEXT", "FROM input WHERE filename > READ", "CREATE MACRO NAME(a := TEXT) AS a; SELECT NAME() FROM input",
		"FROM input, read_csv('ROOT/a.csv', types = {'a': TEXT})", "FROM input, read_csv('ROOT/a.csv', names = [TEXT])",
		"FROM input, read_json('ROOT/a.json', columns = {NAME: 'INT'}, filename = 'f' || TEXT)",
	}
)

// fieldPath leads from a job to one of its fields.
type fieldPath []protoreflect.FieldDescriptor

// textFields returns the paths of all strings in a message, including the keys of maps.
func textFields(m protoreflect.MessageDescriptor, above fieldPath) (all []fieldPath) {
	for i := range m.Fields().Len() {
		field := m.Fields().Get(i)
		path, inner := append(slices.Clip(above), field), field.Message()
		if field.IsMap() {
			inner = field.MapValue().Message()
		}
		if field.IsMap() || field.Kind() == protoreflect.StringKind {
			all = append(all, path)
		}
		if inner != nil && !slices.Contains(above, field) {
			all = append(all, textFields(inner, path)...)
		}
	}
	return all
}

// generator makes hostile jobs.
type generator struct {
	*rand.Rand
	folders *strings.Replacer
	fields  []fieldPath
}

func pick[T any](g *generator, from []T) T { return from[g.IntN(len(from))] }

func (g *generator) honest(text string) *pb.JobSpec {
	spec := &pb.JobSpec{}
	if err := prototext.Unmarshal([]byte(g.folders.Replace(text)), spec); err != nil {
		panic(err)
	}
	return spec
}

// job returns a harmless job into which hostile text has been injected, either in its query or in one or two other
// fields.
func (g *generator) job() *pb.JobSpec {
	spec := g.honest(pick(g, honestJobs))
	if g.IntN(8) == 0 {
		spec.Stages[0].Processor = &pb.Stage_Sql{Sql: g.text(queries)}
		return spec
	}
	for range 1 + g.IntN(2) {
		g.set(spec.ProtoReflect(), pick(g, g.fields))
	}
	return spec
}

// text picks one of the given templates, fills it in, and sometimes corrupts it.
func (g *generator) text(layouts []string) string {
	path := pick(g, paths)
	files := strings.NewReplacer("PATH", path, "READ", strings.ReplaceAll(pick(g, reads), "PATH", path))
	escape := files.Replace(pick(g, escapes))
	text := strings.NewReplacer("NAME", duckdb.QuoteName(escape), "TEXT", duckdb.QuoteString(escape)).Replace(files.Replace(pick(g, layouts)))
	if at := g.IntN(len(text)); g.IntN(6) == 0 {
		text = text[:at] + pick(g, []string{"'", `"`, "(", ")", `\`, ";", "*", "--", "\u00a0"}) + text[at:]
	}
	return g.folders.Replace(text)
}

// set puts hostile text into a field, and creates the messages on the field's path. In a map, the text goes either
// into a key, or into the value of the key "t".
func (g *generator) set(m protoreflect.Message, path fieldPath) {
	field, key := path[0], protoreflect.ValueOfString("t").MapKey()
	hostile := protoreflect.ValueOfString(g.text(pick(g, [][]string{paths, escapes, escapes, carriers, queries})))
	switch below := path[1:]; {
	case len(below) > 0 && field.IsMap():
		g.set(m.Mutable(field).Map().Mutable(key).Message(), below)
	case len(below) > 0 && field.IsList():
		list := m.Mutable(field).List()
		if list.Len() == 0 {
			list.AppendMutable()
		}
		g.set(list.Get(g.IntN(list.Len())).Message(), below)
	case len(below) > 0:
		g.set(m.Mutable(field).Message(), below)
	case field.IsMap() && field.MapValue().Message() != nil:
		m.Mutable(field).Map().Mutable(hostile.MapKey())
	case field.IsMap() && g.IntN(2) == 0:
		m.Mutable(field).Map().Set(hostile.MapKey(), protoreflect.ValueOfString(g.folders.Replace("ROOT/a.csv")))
	case field.IsMap():
		m.Mutable(field).Map().Set(key, hostile)
	case field.IsList():
		m.Mutable(field).List().Append(hostile)
	default:
		m.Set(field, hostile)
	}
}
