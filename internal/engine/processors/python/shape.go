package python

import (
	"math"
	"math/bits"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/sqlname"
)

const (
	// maxColumns is how many undeclared columns a function may return.
	maxColumns = 4096
	// maxFields is how many keys make a STRUCT. Dicts with more use their keys as data,
	// and become JSON.
	maxFields = 200
	// maxNesting is how many levels of a column have types. Deeper values become JSON.
	maxNesting = 20
	// maxArray is the most numbers in an array. Larger ones become lists, in which a NULL takes no room.
	maxArray = 1 << 20
	// maxDigits is the precision of the widest DECIMAL.
	maxDigits = 38
	// doubleDigits is how many decimal digits a DOUBLE always keeps.
	doubleDigits = 15
)

// shape sums up the values of a column, or of a place inside one. It has what is needed to
// choose a type that holds them all. Shapes travel between stages as JSON.
type shape struct {
	Name  string `json:",omitempty"`
	Kinds kind   `json:",omitempty"`
	// Whole and Scale are the most digits of ints and Decimals before and after the point.
	Whole int `json:",omitempty"`
	Scale int `json:",omitempty"`
	// Huge says that an int exceeds BIGINT, and Long that a number is not exact as a DOUBLE.
	Huge bool `json:",omitempty"`
	Long bool `json:",omitempty"`
	// NaN says that a value is NaN. It has no kind, because pandas uses it for missing values of any type.
	NaN bool `json:",omitempty"`
	// Dtypes has a bit for the dtype of each number.
	Dtypes uint16 `json:",omitempty"`
	// Size is the length of all numpy arrays; anySize if they differ, or if a value is a list.
	Size int `json:",omitempty"`
	// Opaque says that the values exceed maxFields or maxNesting.
	Opaque bool     `json:",omitempty"`
	Item   *shape   `json:",omitempty"` // of lists
	Fields []*shape `json:",omitempty"` // of dicts, in the order of their first appearance

	index map[string]*shape // Fields by name
}

const anySize = -1

// observe adds a value at a level of nesting; a row has level 0.
func (s *shape) observe(v *value, level int) {
	switch v.kind {
	case kindArray:
		s.observeArray(v, level)
		return
	case kindFloat, kindInt:
		if v.kind == kindFloat && v.dtype == 0 && math.IsNaN(v.float()) {
			s.NaN = true
			return
		}
		s.Dtypes |= 1 << v.dtype
	}
	s.Kinds |= v.kind
	switch {
	case s.Opaque:
	case v.isInt64():
		var digits [20]byte
		s.Whole = max(s.Whole, len(strconv.AppendUint(digits[:0], uint64(max(v.n, -v.n)), 10)))
		s.Long = s.Long || v.n > 1<<53 || v.n < -1<<53
	case v.kind == kindInt || v.kind == kindDecimal:
		whole, scale := v.digits()
		s.Whole, s.Scale = max(s.Whole, whole), max(s.Scale, scale)
		s.Huge = s.Huge || v.kind == kindInt
		s.Long = s.Long || whole+scale > doubleDigits || max(scale, -scale) > maxDigits
	case v.kind&(kindList|kindDict) != 0 && level > maxNesting:
		s.Opaque = true
	case v.kind == kindList:
		s.Size = anySize
		for i := range v.items {
			s.item().observe(&v.items[i], level+1)
		}
	case v.kind == kindDict:
		for i := 0; i < len(v.items); i += 2 {
			s.field(v.items[i].text, i/2).observe(&v.items[i+1], level+1)
		}
		s.limit(level)
	}
}

func (s *shape) observeArray(v *value, level int) {
	s.Kinds |= kindList
	if s.addSize(v.length()); len(v.text)/v.dtype.width() > maxArray {
		s.Size = anySize
	}
	var element value
	for i := range v.length() {
		element = v.element(i)
		if s.item().observe(&element, level+1); element.kind == kindFloat {
			return // the other floats have the same shape
		}
	}
}

func (s *shape) addSize(size int) {
	if s.Size == 0 {
		s.Size = size
	} else if size != 0 && size != s.Size {
		s.Size = anySize
	}
}

// unite adds the values of another shape.
func (s *shape) unite(other *shape, level int) {
	s.Kinds, s.Dtypes, s.NaN = s.Kinds|other.Kinds, s.Dtypes|other.Dtypes, s.NaN || other.NaN
	s.addSize(other.Size)
	s.Whole, s.Scale = max(s.Whole, other.Whole), max(s.Scale, other.Scale)
	s.Huge, s.Long, s.Opaque = s.Huge || other.Huge, s.Long || other.Long, s.Opaque || other.Opaque
	if other.Item != nil {
		s.item().unite(other.Item, level+1)
	}
	for i, f := range other.Fields {
		s.field([]byte(f.Name), i).unite(f, level+1)
	}
	s.limit(level)
}

// checkColumns fails if rows have too many different keys.
func (s *shape) checkColumns() error {
	if !s.Opaque {
		return nil
	}
	return processor.Fatal("a Python function returned more than %d different keys, and each is a column: "+
		"return such a dict as a value, as in {\"counts\": counts}", maxColumns)
}

// limit drops the fields of dicts that have too many.
func (s *shape) limit(level int) {
	if s.Opaque || len(s.Fields) > maxColumns || level > 0 && len(s.Fields) > maxFields {
		s.Opaque, s.Fields, s.index = true, nil, nil
	}
}

func (s *shape) item() *shape {
	if s.Item == nil {
		s.Item = &shape{}
	}
	return s.Item
}

// field finds or adds a field. It looks at the likely position first.
func (s *shape) field(name []byte, likely int) *shape {
	if likely < len(s.Fields) && s.Fields[likely].Name == string(name) {
		return s.Fields[likely]
	}
	f := s.index[string(name)]
	if f == nil {
		if s.index == nil {
			s.index = map[string]*shape{}
		}
		f = &shape{Name: string(name)}
		s.Fields, s.index[f.Name] = append(s.Fields, f), f
	}
	return f
}

// scalarTypes are DuckDB's types for sets of kinds, where the values don't matter.
var scalarTypes = map[kind]string{
	kindBool: "BOOLEAN", kindFloat: "DOUBLE", kindBytes: "BLOB", kindDate: "DATE", kindTime: "TIME", kindDelta: "INTERVAL",
	kindNaive: "TIMESTAMP", kindNaive | kindDate: "TIMESTAMP", kindAware: "TIMESTAMP WITH TIME ZONE",
}

// typeName returns the type that holds all values without loss.
func (s *shape) typeName() string {
	only := func(kinds kind) bool { return s.Kinds&^kinds == 0 }
	name, known := scalarTypes[s.Kinds]
	switch {
	case s.Opaque:
	case s.NaN && only(kindInt) && !s.Long:
		return "DOUBLE"
	case only(kindInt|kindFloat) && s.numpyType() != "":
		return s.numpyType()
	case s.Kinds == kindList && s.Size > 0:
		return s.item().typeName() + "[" + strconv.Itoa(s.Size) + "]"
	case s.Kinds == kindList:
		return s.item().typeName() + "[]"
	case s.Kinds == kindDict:
		return s.structName()
	case known:
		return name
	case only(kindText):
		return "VARCHAR"
	case s.Kinds == kindInt && !s.Huge:
		return "BIGINT"
	case s.Kinds == kindInt && s.Whole <= maxDigits:
		return "HUGEINT"
	case only(kindInt|kindDecimal) && s.Whole+s.Scale <= maxDigits:
		return "DECIMAL(38," + strconv.Itoa(s.Scale) + ")"
	case only(kindInt|kindDecimal|kindFloat) && !s.Long:
		return "DOUBLE"
	}
	return "JSON"
}

// numpyType returns the type of numbers that all have one dtype; otherwise "".
func (s *shape) numpyType() string {
	if t := bits.TrailingZeros16(s.Dtypes); s.Dtypes == 1<<t && t < len(dtypes) {
		return dtypes[t].name
	}
	return ""
}

// structName returns the type of dicts: a STRUCT if DuckDB can use the keys as names, else JSON.
func (s *shape) structName() string {
	var fields []string
	names := map[string]bool{"": true}
	for _, f := range s.Fields {
		names[sqlname.Fold(f.Name)] = true
		fields = append(fields, `"`+strings.ReplaceAll(f.Name, `"`, `""`)+`" `+f.typeName())
	}
	if len(fields) == 0 || len(names) != len(fields)+1 {
		return "JSON"
	}
	return "STRUCT(" + strings.Join(fields, ", ") + ")"
}
