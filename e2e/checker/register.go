package main

import (
	"fmt"

	"github.com/anishathalye/porcupine"
)

const missing int64 = 0

type request struct {
	kind            string
	expected, value int64
}

// kinds maps each operation to its result and the key's next value, given the current value `now`.
var kinds = map[string]func(now int64, asked request) (result, next int64){
	"get":    func(now int64, _ request) (int64, int64) { return now, now },
	"exists": func(now int64, _ request) (int64, int64) { return min(now, 1), now },
	"del":    func(now int64, _ request) (int64, int64) { return min(now, 1), missing },
	"swap":   func(now int64, asked request) (int64, int64) { return now, asked.value },
	"cas": func(now int64, asked request) (int64, int64) {
		if now != asked.expected {
			return 0, now
		}
		return 1, asked.value
	},
}

// register models one key on a single server.
var register = porcupine.Model{
	Init: func() any { return missing },
	Step: func(state, input, output any) (bool, any) {
		asked := input.(request)
		result, next := kinds[asked.kind](state.(int64), asked)
		return output == nil || output == result, next
	},
	DescribeOperation: func(input, output any) string { return fmt.Sprintf("%+v -> %v", input, output) },
}
