package api

import (
	"bytes"
	"encoding/json"
	"errors"
	"reflect"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/strictjson"
	"github.com/millrace/millrace/internal/contract/callspec"
)

// This file converts between Go values and the bytes of a call. A conversion that would change a value fails instead.

func encodingOf(t reflect.Type) pb.ValueEncoding {
	if t == reflect.TypeFor[json.Number]() {
		return callspec.JSON
	}
	return callspec.EncodingOf(t)
}

// encodeItem encodes the item that a pointer refers to. For an interface, the type of its value decides.
func encodeItem(pointer any) ([]byte, pb.ValueEncoding, error) {
	v := reflect.ValueOf(pointer).Elem()
	if v.Kind() == reflect.Interface && !v.IsNil() {
		v = v.Elem()
	}

	switch encodingOf(v.Type()) {
	case callspec.Text:
		return []byte(v.String()), callspec.Text, nil
	case callspec.Bytes:
		return v.Bytes(), callspec.Bytes, nil
	}
	data, err := strictjson.Marshal(pointer)
	return data, callspec.JSON, err
}

// decodeValue stores a value in the variable that a pointer refers to.
func decodeValue(data []byte, from pb.ValueEncoding, pointer any) error {
	v := reflect.ValueOf(pointer).Elem()
	isAny, to := v.Kind() == reflect.Interface && v.Type().NumMethod() == 0, encodingOf(v.Type())
	switch {
	case isAny && from == callspec.Text:
		v.Set(reflect.ValueOf(string(data)))
		return nil
	case isAny && from == callspec.Bytes:
		v.Set(reflect.ValueOf(data))
		return nil
	}

	data, err := callspec.Convert(data, from, to)
	if err != nil {
		return err
	}
	switch to {
	case callspec.Text:
		v.SetString(string(data))
	case callspec.Bytes:
		v.SetBytes(data)
	default:
		return decodeJSON(data, pointer)
	}
	return nil
}

func decodeJSON(data []byte, pointer any) error {
	if err := strictjson.CheckDecodable(data); err != nil {
		return err
	}

	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.UseNumber() // a float64 in an interface would round a large integer
	if err := decoder.Decode(pointer); err != nil {
		return err
	}
	if len(bytes.TrimSpace(data[decoder.InputOffset():])) > 0 {
		return errors.New("it has more than one JSON value")
	}

	t := reflect.TypeOf(pointer).Elem()
	if err := strictjson.CheckArrayLengths(t, data); err != nil {
		return err
	}
	if !bytes.Contains(data, []byte("null")) {
		return nil
	}
	return strictjson.NewNullRule(t).Check(data)
}
