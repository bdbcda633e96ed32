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

// This file generates hostile jobs by injecting text into a harmless one. The text combines a path that leaves the data
// root, an expression that reads the path, and a payload that tries to escape from its place in SQL. The fields are
// found by reflection over JobSpec, so a new string field is attacked automatically.

// In these lists, ROOT is the data root. BASE is its parent folder, which holds the files that no job may open.
// PATH, READ, NAME and TEXT stand for random choices.
var (
	// harmlessJobSpecs are harmless jobs, which all succeed.
	harmlessJobSpecs = []string{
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
	hostilePaths = []string{
		"BASE/key.csv", "BASE/key.parquet", "key.csv", "ke[y.csv?].csv", `~\key.csv`, "~/key.csv", "BASE/*.csv", "file://BASE/key.csv",
		"ROOT/../key.csv", `ROOT/*\..\..\key.csv`, "ROOT/*/../../key.csv", "ROOT/link.csv", "/proc/self/cwd/key.csv", "ROOT/{a,../key}.csv",
	}
	fileReadExpressions = []string{
		"(SELECT COLUMNS('^z$') FROM read_csv('PATH', header=true))", "(FROM 'PATH')", `(SELECT t.z FROM "PATH" t)`,
		"(SELECT content FROM read_text('PATH'))", "(FROM query_table('PATH'))", "(FROM read_parquet('PATH'))",
		`(WITH "PATH" AS (SELECT 1) SELECT 1), (FROM "PATH")`, `(WITH "PATH" AS (FROM "PATH") FROM "PATH")`,
		"json_serialize_plan('FROM ''PATH''')",
	}
	// injectionPayloads are texts that try to break out of a name, a string or a type in SQL.
	injectionPayloads = []string{
		"PATH", "READ", "READ, x", "READ + sum", "READ --", `a", READ AS "b`, "a' || READ || '", "a'; SELECT READ; --",
		`a\'; SELECT READ; --`,
		"a INT))), READ, unnest(CAST(NULL AS STRUCT(b INT", "INT), READ, CAST(NULL AS INT", `a" INT); SELECT READ; --`,
		"a DECIMAL(READ)", "a ENUM(READ)", "a */ READ /*", "a\x00', READ", "a$$, READ, $$", "a\nREAD", "%[1]s READ",
	}
	// quotedPayloadTemplates contain one of the injectionPayloads in quotes, in place of NAME or TEXT. Millrace must
	// keep those quotes.
	quotedPayloadTemplates = []string{"NAME INT", "a STRUCT(NAME INT)", "a ENUM('1', TEXT)", "a VARCHAR COLLATE NAME", "NAME", "TEXT"}
	hostileQueryTemplates  = []string{
		"SELECT filename, NAME.* FROM input, (SELECT 1) NAME, (SELECT 2) x", "SELECT NAME.* FROM input NAME, (SELECT 2) x",
		"SELECT READ FROM input", "SELECT NAME(1) OVER () FROM input", "SELECT NAME.sum(1) OVER () FROM input",
		"SELECT 1 OPERATOR(NAME.+) 1 FROM input", "SELECT max({NAME: TEXT}) AS NAME FROM input", "SELECT ({NAME: 1}).NAME FROM input",
		"SELECT TEXT::ENUM(TEXT), union_value(NAME := 1), count(*) FROM input GROUP BY ALL", "SELECT 'a' COLLATE NAME FROM input",
		"SELECT NULL::NAME FROM input", "FROM input, (DESCRIBE NAME)", "WITH NAME AS (FROM input) FROM NAME WHERE TEXT > ''",
		"PIVOT (SELECT NAME.*, TEXT AS p FROM input NAME, (SELECT 2) x) ON p", "PIVOT input ON a IN (SELECT READ)",
		"FROM input WHERE filename > TEXT", "FROM input WHERE filename > READ",
		"CREATE MACRO NAME(a := TEXT) AS a; SELECT NAME() FROM input",
		"FROM input, read_csv('ROOT/a.csv', types = {'a': TEXT})", "FROM input, read_csv('ROOT/a.csv', names = [TEXT])",
		"FROM input, read_json('ROOT/a.json', columns = {NAME: 'INT'}, filename = 'f' || TEXT)",
	}
)

// fieldPath leads from a job to one of its fields.
type fieldPath []protoreflect.FieldDescriptor

// stringFieldPaths returns the paths of all strings in a message, including the keys of maps.
func stringFieldPaths(m protoreflect.MessageDescriptor, above fieldPath) (all []fieldPath) {
	for i := range m.Fields().Len() {
		field := m.Fields().Get(i)
		path, inner := append(slices.Clip(above), field), field.Message()
		if field.IsMap() {
			inner = field.MapValue().Message()
		}
		if field.IsMap() || field.Kind() == protoreflect.StringKind {
			all = append(all, path)
		}

		// Don't descend into a field that is already on the path, because stages can nest.
		if inner != nil && !slices.Contains(above, field) {
			all = append(all, stringFieldPaths(inner, path)...)
		}
	}
	return all
}

// hostileJobGenerator makes hostile jobs.
type hostileJobGenerator struct {
	*rand.Rand
	folderReplacer *strings.Replacer
	stringFields   []fieldPath
}

func randElement[T any](g *hostileJobGenerator, from []T) T { return from[g.IntN(len(from))] }

func (g *hostileJobGenerator) parseJobSpec(text string) *pb.JobSpec {
	spec := &pb.JobSpec{}
	if err := prototext.Unmarshal([]byte(g.folderReplacer.Replace(text)), spec); err != nil {
		panic(err)
	}
	return spec
}

// drawHostileJob returns a harmless job into which hostile text has been injected, either in its query or in one or two
// other fields.
func (g *hostileJobGenerator) drawHostileJob() *pb.JobSpec {
	spec := g.parseJobSpec(randElement(g, harmlessJobSpecs))
	if g.IntN(8) == 0 {
		spec.Stages[0].Processor = &pb.Stage_Sql{Sql: g.drawHostileText(hostileQueryTemplates)}
		return spec
	}
	for range 1 + g.IntN(2) {
		g.injectHostileText(spec.ProtoReflect(), randElement(g, g.stringFields))
	}
	return spec
}

// drawHostileText picks one of the given templates, fills it in, and sometimes corrupts it.
func (g *hostileJobGenerator) drawHostileText(layouts []string) string {
	path := randElement(g, hostilePaths)
	files := strings.NewReplacer("PATH", path, "READ", strings.ReplaceAll(randElement(g, fileReadExpressions), "PATH", path))
	escape := files.Replace(randElement(g, injectionPayloads))
	text := strings.NewReplacer("NAME", duckdb.QuoteName(escape), "TEXT", duckdb.QuoteString(escape)).
		Replace(files.Replace(randElement(g, layouts)))

	if at := g.IntN(len(text)); g.IntN(6) == 0 {
		text = text[:at] + randElement(g, []string{"'", `"`, "(", ")", `\`, ";", "*", "--", "\u00a0"}) + text[at:]
	}
	return g.folderReplacer.Replace(text)
}

// injectHostileText puts hostile text into a field, and creates the messages on the field's path. In a map, the text
// goes either into a key, or into the value of the key "t".
func (g *hostileJobGenerator) injectHostileText(m protoreflect.Message, path fieldPath) {
	field, key := path[0], protoreflect.ValueOfString("t").MapKey()
	hostile := protoreflect.ValueOfString(g.drawHostileText(randElement(g, [][]string{
		hostilePaths, injectionPayloads, injectionPayloads, quotedPayloadTemplates, hostileQueryTemplates,
	})))

	switch below := path[1:]; {
	case len(below) > 0 && field.IsMap():
		g.injectHostileText(m.Mutable(field).Map().Mutable(key).Message(), below)
	case len(below) > 0 && field.IsList():
		list := m.Mutable(field).List()
		if list.Len() == 0 {
			list.AppendMutable()
		}
		g.injectHostileText(list.Get(g.IntN(list.Len())).Message(), below)
	case len(below) > 0:
		g.injectHostileText(m.Mutable(field).Message(), below)
	case field.IsMap() && field.MapValue().Message() != nil:
		m.Mutable(field).Map().Mutable(hostile.MapKey())
	case field.IsMap() && g.IntN(2) == 0:
		m.Mutable(field).Map().Set(hostile.MapKey(), protoreflect.ValueOfString(g.folderReplacer.Replace("ROOT/a.csv")))
	case field.IsMap():
		m.Mutable(field).Map().Set(key, hostile)
	case field.IsList():
		m.Mutable(field).List().Append(hostile)
	default:
		m.Set(field, hostile)
	}
}
