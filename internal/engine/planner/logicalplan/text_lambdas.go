package logicalplan

import (
	"reflect"
	"slices"
	"strings"
)

// This file lets a trace of text continue into the lambda of a call such as list_filter.

var (
	filteringFunctions = strings.Fields(`list_filter array_filter filter`)
	reducingFunctions  = strings.Fields(`list_reduce array_reduce reduce`)
)

// lambdaBody returns the body of a call's lambda, or nil.
func lambdaBody(call jsonObject) jsonObject {
	return objectField(objectField(call, "function_data"), "lambda_expr")
}

// returnsArgument reports whether a call with a lambda can return values of an argument that the lambda hasn't returned.
func returnsArgument(call jsonObject, index int) bool {
	name := stringField(call, "name")
	return index < ownArgumentCount(call) && (slices.Contains(filteringFunctions, name) || slices.Contains(reducingFunctions, name))
}

// ownArgumentCount returns how many arguments of a call precede the values that its lambda captures. They are the list
// and, for a reduction, perhaps an initial value.
func ownArgumentCount(call jsonObject) int {
	if objectField(call, "function_data")["has_initial"] == true {
		return 2
	}
	return 1
}

// lambdaColumns returns the columns to which the references in a call's lambda point: its parameters in reverse order,
// and then the values that it captures. The first call adds them to the plan. The call's own references are indexes
// into `in`.
//
// A trace doesn't distinguish a list from its elements, so the list stands for the parameter that takes them.
func (p *Plan) lambdaColumns(call jsonObject, in []columnID) []columnID {
	key := reflect.ValueOf(call).Pointer()
	if known, exists := p.columnsByLambda[key]; exists {
		return known
	}

	arguments, _ := call["children"].([]any)
	own := min(ownArgumentCount(call), len(arguments))
	var sources [][]any // for each column, the expressions from which its values come
	if objectField(call, "function_data")["has_index"] == true {
		sources = append(sources, nil)
	}
	sources = append(sources, arguments[:min(own, 1)])
	if slices.Contains(reducingFunctions, stringField(call, "name")) {
		sources = append(sources, []any{call}) // the accumulator takes any value that the call can return
	}
	sources = slices.AppendSeq(sources, slices.Chunk(arguments[own:], 1))

	var columns []columnID
	for _, values := range sources {
		columns = append(columns, columnID(len(p.columns)))
		p.columns = append(p.columns, column{sourceColumn: -1, expression: jsonObject{"values": values}, inputColumns: in})
	}
	p.columnsByLambda[key] = columns
	return columns
}
