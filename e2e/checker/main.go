// Command checker uses Porcupine to check whether a history of key operations is linearizable.
//
// Its argument is a file with a line for each operation:
//
//	KEY CLIENT KIND EXPECTED VALUE RESULT CALL RETURN
//
// Values are positive numbers, and 0 stands for a missing key. RESULT and RETURN are "?" for a write whose outcome is
// unknown. If a key is not linearizable, the exit status is 1, and FILE.html shows its operations.
package main

import (
	"bufio"
	"errors"
	"fmt"
	"maps"
	"math"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// patience is the search timeout per key.
const patience = time.Minute

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: checker FILE")
		os.Exit(2)
	}
	if err := check(os.Args[1]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// check verifies each key separately. A history is linearizable if every key's history is.
func check(path string) error {
	keys, err := read(path)
	if err != nil {
		return err
	}
	count := 0
	for _, key := range slices.Sorted(maps.Keys(keys)) {
		switch porcupine.CheckOperationsTimeout(register, keys[key], patience) {
		case porcupine.Illegal:
			_, info := porcupine.CheckOperationsVerbose(register, keys[key], patience)
			verdict := fmt.Errorf("not linearizable: key %s, see %s.html", key, path)
			return errors.Join(verdict, porcupine.VisualizePath(register, info, path+".html"))
		case porcupine.Unknown:
			return fmt.Errorf("no verdict on key %s within %v", key, patience)
		}
		count += len(keys[key])
	}
	fmt.Printf("linearizable: %d operations on %d keys\n", count, len(keys))
	return nil
}

func read(path string) (map[string][]porcupine.Operation, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	keys := map[string][]porcupine.Operation{}
	lines := bufio.NewScanner(file)
	for line := 1; lines.Scan(); line++ {
		key, operation, err := parse(lines.Text())
		if err != nil {
			return nil, fmt.Errorf("%s:%d: %w", path, line, err)
		}
		keys[key] = append(keys[key], operation)
	}
	return keys, lines.Err()
}

func parse(line string) (key string, operation porcupine.Operation, err error) {
	fields := strings.Fields(line)
	if len(fields) != 8 || kinds[fields[2]] == nil {
		return "", operation, fmt.Errorf("%q is no operation", line)
	}
	number := func(text string) int64 {
		value, problem := strconv.ParseInt(text, 10, 64)
		err = errors.Join(err, problem)
		return value
	}
	operation.ClientId = int(number(fields[1]))
	operation.Input = request{kind: fields[2], expected: number(fields[3]), value: number(fields[4])}
	operation.Call = number(fields[6])
	if fields[5] == "?" {
		// The write may take effect at any later time. Ordering it last is equivalent to never applying
		// it.
		operation.Output, operation.Return = nil, math.MaxInt64
	} else {
		operation.Output, operation.Return = number(fields[5]), number(fields[7])
	}
	return fields[0], operation, err
}
