package python

import (
	"cmp"
	"fmt"
	"math/bits"
	"slices"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// This file chooses one ordinary type for Python values of possibly different types. First, observe adds every value to
// a valueSummary, which is a tree with a node for each nested position. Then chooseField picks the type that changes
// the values least, and describes any change for a note to the user. For example, ints mixed with floats become DOUBLE
// if that represents the ints exactly, and ints mixed with strs become JSON.

const (
	// maxUndeclaredColumns is how many undeclared columns a function may return.
	maxUndeclaredColumns = 4096
	// maxStructFields is the most keys or items that a STRUCT may have. Larger dicts become maps, and larger tuples
	// become lists.
	maxStructFields = 200
	// maxTypedNestingDepth is how many nesting levels of a column get their own types. Deeper values become JSON.
	maxTypedNestingDepth = 16
)

// commonValue tracks whether all values so far agree on a property, and holds the property's value if they do.
type commonValue[T comparable] struct {
	value              T
	isSet, hasConflict bool
}

func (c *commonValue[T]) add(value T) {
	c.hasConflict = c.hasConflict || c.isSet && c.value != value
	c.value = value
	c.isSet = true
}

// valueSummary summarizes the values of a column, or the values at one nested position in a column, such as a list's
// items. The summary is enough to choose one ordinary type for all the values. It doesn't depend on their order.
type valueSummary struct {
	kinds       pyKind
	dtypeBitset uint32 // a bit for the dtype of each value
	sourceField commonValue[*arrow.Field]

	maxIntegerDigits, maxFractionDigits int  // the most digits that ints and Decimals have before and after the point
	exceedsInt64                        bool // an int exceeds BIGINT
	isInexactAsDouble                   bool // a number is not exact as a DOUBLE
	hasNaN                              bool // a value is NaN; NaN is not recorded in kinds
	hasNanoseconds                      bool // a time has a fraction of a microsecond
	exceedsNanoTimestampRange           bool // a time is out of range for a timestamp in nanoseconds
	timeZone                            commonValue[string]

	collectionLength        commonValue[int] // the length of the collections
	keySummary, itemSummary *valueSummary    // the summaries of all collections' keys and items
	fieldNames              []string         // the keys of dicts or the positions of tuples, in the order of their first appearance
	fieldsByName            map[string]*valueSummary
	cannotBeStruct          bool // the keys or positions can't be the fields of a STRUCT
}

// nestingDepth describes how deeply a value is nested in its column.
type nestingDepth struct {
	total int
	// dictsAndTuples counts the enclosing dicts and tuples whose items are summarized together, as a map or a list
	// would need. Each item is also summarized separately under its key, as a struct would need. The work thus
	// doubles with each level, so maxDictAndTupleDepth limits this count.
	dictsAndTuples int
}

const maxDictAndTupleDepth = 3

// observe adds a value to the summary.
func (s *valueSummary) observe(v *pyValue, at nestingDepth) {
	if v.kind == kindNone || v.kind == kindAbsentKey {
		return
	}
	if v.isNaN() && v.dtype != dtypeFloat32 {
		s.hasNaN = true
		return
	}

	// Equal fields of different record batches have different addresses, which must not count as a conflict.
	if last := s.sourceField.value; last != v.sourceField && !s.sourceField.hasConflict && sameNonNilFields(last, v.sourceField) {
		s.sourceField.value = v.sourceField
	}
	s.sourceField.add(v.sourceField)
	if v.kind == kindList && v.substitution == substitutionListForArray {
		s.kinds |= kindNumpyArray
		s.collectionLength.hasConflict = true
	} else {
		s.kinds |= v.kind
		s.dtypeBitset = s.dtypeBitset | 1<<v.dtype
	}

	switch {
	case v.isInt64():
		var digits [20]byte
		s.maxIntegerDigits = max(s.maxIntegerDigits, len(strconv.AppendUint(digits[:0], uint64(max(v.scalarBits, -v.scalarBits)), 10)))
		s.isInexactAsDouble = s.isInexactAsDouble || !sqltype.FitsInDouble(v.scalarBits)
	case v.kind == kindInt || v.kind == kindDecimal:
		whole, scale := v.digitCounts()
		s.maxIntegerDigits = max(s.maxIntegerDigits, whole)
		s.maxFractionDigits = max(s.maxFractionDigits, scale)
		s.exceedsInt64 = s.exceedsInt64 || v.kind == kindInt
		isExact := whole+scale <= sqltype.DoubleExactDigits && max(scale, -scale) <= sqltype.MaxDecimalPrecision
		s.isInexactAsDouble = s.isInexactAsDouble || !isExact
	case v.kind&temporalKinds != 0:
		_, fitsInNanos := v.toTimeUnit(arrow.Nanosecond)
		s.hasNanoseconds = s.hasNanoseconds || v.nanos%1000 != 0
		s.exceedsNanoTimestampRange = s.exceedsNanoTimestampRange || !fitsInNanos
		s.timeZone.add(v.timeZone())
	case v.kind == kindNumpyArray:
		s.observeArray(v, v.array.shape)
	case v.kind&(listLikeKinds|kindDict) != 0:
		s.observeItems(v, nestingDepth{at.total + 1, at.dictsAndTuples})
	}
}

func sameNonNilFields(a, b *arrow.Field) bool {
	return a != nil && b != nil && sameTypeAndMetadata(*a, *b)
}

// observeArray adds a numpy array to the summary. The sizes argument lists the array's dimensions from this
// nesting level down.
func (s *valueSummary) observeArray(v *pyValue, sizes []int) {
	for _, size := range sizes {
		s.kinds |= kindNumpyArray
		s.collectionLength.add(size)
		s = ensureSummary(&s.itemSummary)
		s.sourceField.add(nil)
	}
	s.kinds |= v.elementKind()
	s.dtypeBitset = s.dtypeBitset | 1<<v.dtype
	s.timeZone.add(v.timeZone())
	if v.sourceField == nil || v.dtype.byteWidth() < 8 || v.elementKind() == kindFloat {
		// Don't look at the individual numbers. They affect the type only if they are 64-bit integers or times,
		// and UnifySchemas must combine them with other values.
		return
	}
	var number pyValue
	for i := range len(v.array.data) / 8 {
		number = v.flatElement(i)
		s.observe(&number, nestingDepth{})
	}
}

// observeItems adds a collection's items to the summary. Whether dicts and tuples become structs is not known yet, so
// each of their items is observed twice: in itemSummary, and under its own key or position.
func (s *valueSummary) observeItems(v *pyValue, at nestingDepth) {
	s.collectionLength.add(len(v.items))
	key := ensureSummary(&s.keySummary)
	item := ensureSummary(&s.itemSummary)
	itemDepth := at
	isNamed := v.kind&(kindDict|kindTuple) != 0
	if isNamed {
		itemDepth.dictsAndTuples++
	}

	for i := 0; i < len(v.items); i++ {
		var name string
		if v.kind == kindDict {
			key.observe(&v.items[i], at)
			if v.items[i].kind == kindNone || v.items[i].isNaN() {
				s.kinds |= kindJSON // a map can't have None or NaN as a key, so fall back to JSON
			}
			name = unsafeString(v.items[i].text)
			s.cannotBeStruct = s.cannotBeStruct || v.items[i].kind != kindStr
			i++
		} else if isNamed {
			name = strconv.Itoa(i)
		}

		if itemDepth.dictsAndTuples > maxDictAndTupleDepth || at.total > maxTypedNestingDepth {
			item.kinds = item.kinds | kindJSON | v.items[i].kind
			item.sourceField.hasConflict = true
		} else {
			item.observe(&v.items[i], itemDepth)
		}

		s.cannotBeStruct = s.cannotBeStruct || len(s.fieldNames) > maxStructFields || at.total > maxTypedNestingDepth
		if isNamed && !s.cannotBeStruct {
			s.getOrAddField(name).observe(&v.items[i], at)
		}
	}
}

func ensureSummary(s **valueSummary) *valueSummary {
	if *s == nil {
		*s = &valueSummary{}
	}
	return *s
}

// getOrAddField returns the summary of the field with the given name, and adds the field if it is new.
func (s *valueSummary) getOrAddField(name string) *valueSummary {
	f := s.fieldsByName[name]
	if f == nil {
		if s.fieldsByName == nil {
			s.fieldsByName = map[string]*valueSummary{}
		}
		f = &valueSummary{}
		name = strings.Clone(name)
		s.fieldNames = append(s.fieldNames, name)
		s.fieldsByName[name] = f
	}
	return f
}

// chosenField is the Arrow field that was chosen to hold the values of a valueSummary.
type chosenField struct {
	arrow.Field
	valueChangeMessage string // describes how storing the values changes them; "" if it doesn't
}

// duckDBTypesByKind maps a set of Python types to the DuckDB type that holds them all. It omits the sets for which the
// choice depends on the actual values.
var duckDBTypesByKind = map[pyKind]string{
	kindBool: "BOOLEAN", kindFloat: "DOUBLE", kindDate: "DATE", kindTimedelta: "INTERVAL", kindUUID: "UUID",
	kindBytes: "BLOB", kindBytearray: "BLOB", binaryKinds: "BLOB",
}

// chooseField returns the field that changes the values least.
func (s *valueSummary) chooseField(name string) (c chosenField) {
	switch {
	case s.hasNaN && s.kinds&^kindInt == 0 && !s.isInexactAsDouble: // NaN, and at most small ints
		c.Type = arrow.PrimitiveTypes.Float64
		s.kinds |= kindFloat
	case s.sourceField.value != nil && !s.sourceField.hasConflict: // all values come from one Arrow type
		c.Field = *s.sourceField.value
	case s.kinds == kindDict:
		c = s.chooseDictField()
	case s.kinds != 0 && s.kinds&^(listLikeKinds|kindNumpyArray) == 0: // only sequences
		c = s.chooseListField()
	default:
		c = s.chooseScalarField()
	}
	c.Name = name
	c.Nullable = true

	if bits.OnesCount32(uint32(s.kinds)) > 1 {
		c.valueChangeMessage = fmt.Sprintf("has values of several types (%v), which become %s", s.kinds, format.FieldSQLType(c.Field))
	} else if s.hasNaN && !arrow.IsFloating(c.Type.ID()) {
		c.valueChangeMessage = "has NaN among other values than floats, which becomes NULL"
	}
	return c
}

func (s *valueSummary) chooseScalarField() (c chosenField) {
	name := s.duckDBTypeName()
	c.Type = textreader.ToArrowType(name)
	switch t := bits.TrailingZeros32(s.dtypeBitset); {
	case name == "JSON" && s.kinds == kindDecimal:
		return chosenField{jsonField, "has decimals of more than 38 digits, which become JSON"}
	case name == "JSON", name == "VARCHAR" && s.kinds&temporalKinds != 0:
		c.Field = jsonField
		if name == "VARCHAR" {
			c.Metadata = arrow.Metadata{}
			c.valueChangeMessage = "has times that no one type holds, which become text"
		}
	case s.dtypeBitset > 1 && s.dtypeBitset == 1<<t: // all values have the same numpy dtype
		c.Type = dtypes[t].arrowType
	case name == "HUGEINT", name == "UUID":
		c.Metadata = textreader.NewTypeTag(name)
	case name == "DECIMAL(38,0)", s.kinds == kindBytearray:
		c.Metadata = pythonTypeMetadata((s.kinds &^ kindInt).String())
	}

	if stamp, ok := c.Type.(*arrow.TimestampType); ok && s.kinds == kindAwareDatetime {
		zoned := &arrow.TimestampType{Unit: stamp.Unit, TimeZone: strings.Clone(s.timeZone.value)}
		if _, err := zoned.GetZone(); err != nil || s.timeZone.hasConflict {
			zoned = &arrow.TimestampType{Unit: stamp.Unit, TimeZone: "UTC"}
			c.valueChangeMessage = "has times in several zones, which become UTC"
		}
		c.Type = zoned
	}
	return c
}

// duckDBTypeName returns the name of the DuckDB type for the summary's scalar values. The name doesn't include a
// specific time zone.
func (s *valueSummary) duckDBTypeName() string {
	only := func(kinds pyKind) bool { return s.kinds&^kinds == 0 }
	name, known := duckDBTypesByKind[s.kinds]
	unit := ""
	if s.hasNanoseconds {
		unit = "_NS"
	}

	switch {
	case known:
		return name
	case s.kinds == kindNone, s.hasNanoseconds && s.exceedsNanoTimestampRange && only(textKinds):
		return "VARCHAR"
	case s.kinds == kindTime:
		return "TIME" + unit
	case s.kinds == kindAwareDatetime, only(kindNaiveDatetime | kindDate):
		return "TIMESTAMP" + unit
	case only(textKinds):
		return "VARCHAR"
	case s.kinds == kindInt && !s.exceedsInt64:
		return "BIGINT"
	case s.kinds == kindInt && s.maxIntegerDigits <= sqltype.MaxDecimalPrecision:
		return "HUGEINT"
	case only(kindInt|kindDecimal) && s.maxIntegerDigits+s.maxFractionDigits <= sqltype.MaxDecimalPrecision:
		return sqltype.FormatDecimal(sqltype.MaxDecimalPrecision, s.maxFractionDigits)
	case only(kindInt|kindDecimal|kindFloat) && s.kinds&kindFloat != 0 && !s.isInexactAsDouble:
		return "DOUBLE"
	}
	return "JSON"
}

// chooseListField chooses a list. However, numpy arrays of one length become a fixed-size list, and tuples of one
// length become a STRUCT if a list would change their items.
func (s *valueSummary) chooseListField() chosenField {
	item := s.itemSummary.chooseField("item")
	if s.kinds == kindNumpyArray && originalPythonType(item.Field) == kindNames[kindNumpyArray] {
		item.Metadata = arrow.Metadata{} // only the outermost list has the metadata
	}
	c := chosenField{arrow.Field{Type: arrow.ListOfField(item.Field)}, item.valueChangeMessage}
	switch hasSize := !s.collectionLength.hasConflict && s.collectionLength.value > 0; {
	case s.kinds == kindNumpyArray && hasSize:
		c.Type = arrow.FixedSizeListOfField(int32(s.collectionLength.value), item.Field)
	case s.kinds == kindTuple && hasSize && c.valueChangeMessage != "" && s.canBeStruct():
		c = s.chooseStructField()
	}
	if s.kinds == kindNumpyArray && bits.OnesCount32(s.dtypeBitset) > 1 {
		c.valueChangeMessage = "has arrays of several dtypes, which become " + format.FieldSQLType(c.Field)
	}
	if mark, one := kindNames[s.kinds]; one && s.kinds != kindList {
		c.Metadata = pythonTypeMetadata(mark)
	}
	return c
}

// chooseDictField chooses a STRUCT if all dicts have the same keys, or if a MAP would change their values.
func (s *valueSummary) chooseDictField() chosenField {
	lacksKeys := s.collectionLength.hasConflict || s.collectionLength.value != 2*len(s.fieldNames)
	if s.canBeStruct() && !lacksKeys {
		return s.chooseStructField()
	}
	key := s.keySummary.chooseField("key")
	item := s.itemSummary.chooseField("value")
	if s.canBeStruct() && item.valueChangeMessage != "" {
		return chosenField{s.chooseStructField().Field, "has dicts with different keys, which get NULL for the keys that they lack"}
	}
	return chosenField{arrow.Field{Type: newMapType(key.Field, item.Field)}, cmp.Or(key.valueChangeMessage, item.valueChangeMessage)}
}

func (s *valueSummary) canBeStruct() bool {
	return !s.cannotBeStruct && areValidStructFieldNames(s.fieldNames)
}

// areValidStructFieldNames reports whether DuckDB accepts the keys as the field names of a STRUCT.
func areValidStructFieldNames(keys []string) bool {
	folded := map[string]bool{}
	for _, key := range keys {
		folded[sqlname.FoldCase(key)] = true
	}
	// There must be 1 to maxStructFields names, which are not empty and differ by more than case.
	return len(keys) > 0 && len(keys) == min(len(folded), maxStructFields) && !slices.Contains(keys, "")
}

func (s *valueSummary) chooseStructField() (c chosenField) {
	fields := make([]arrow.Field, len(s.fieldNames))
	for i, name := range s.fieldNames {
		field := s.fieldsByName[name].chooseField(name)
		fields[i] = field.Field
		c.valueChangeMessage = cmp.Or(c.valueChangeMessage, field.valueChangeMessage)
	}
	c.Type = arrow.StructOf(fields...)
	return c
}
