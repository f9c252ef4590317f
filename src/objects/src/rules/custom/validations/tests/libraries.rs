//! Tests of the functions of the CEL libraries that Kubernetes enables.

use super::{all_fail, all_hold};

#[test]
fn text() {
    all_hold(&[
        "self.text.startsWith('Rook') && self.text.endsWith('👑') && self.text.contains('takes')",
        "self.text.charAt(3) == 'k' && self.text.charAt(12) == '' && self.text.indexOf('o') == 1",
        "self.text.indexOf('o', 2) == 2 && self.text.lastIndexOf('o') == 2 && self.text.lastIndexOf('o', 1) == 1",
        "self.text.indexOf('x') == -1 && ''.indexOf('') == 0 && 'abc'.lastIndexOf('') == 3 && '👑a'.indexOf('a') == 1",
        "self.text.replace(' ', 'x') == 'Rookxtakesx👑' && self.text.replace(' ', 'x', 1) == 'Rookxtakes 👑'",
        "self.text.split(' ') == ['Rook', 'takes', '👑'] && self.text.split(' ', 2) == ['Rook', 'takes 👑']",
        "'abc'.split('') == ['a', 'b', 'c'] && 'abc'.split('', 2) == ['a', 'bc'] && 'a'.split('a', 0) == []",
        "self.text.substring(5) == 'takes 👑' && self.text.substring(0, 4) == 'Rook' && ' a '.trim() == 'a'",
        "self.text.upperAscii() == 'ROOK TAKES 👑' && self.text.lowerAscii() == 'rook takes 👑'",
        "['a', 'b'].join() == 'ab' && ['a', 'b'].join('-') == 'a-b' && [].join('-') == ''",
        "strings.quote('a\"\\n') == '\"a\\\\\"\\\\n\"'",
        "'%s %d %f %.2f %%'.format(['a', 1, 1.5, 2.0]) == 'a 1 1.500000 2.00 %'",
        "'%x %X %o %b %s'.format([255, 255, 8, 5, [1, 2]]) == 'ff FF 10 101 [1, 2]'",
        "'%s %s'.format([duration('1m'), timestamp('2000-01-01T00:00:00Z')]) == '60s 2000-01-01T00:00:00Z'",
        "'a1b22'.find('[0-9]+') == '1' && 'a1b22'.findAll('[0-9]+') == ['1', '22'] && 'a1b22'.findAll('[0-9]+', 1) == ['1']",
        "'abc'.find('x') == '' && 'ab'.findAll('') == ['', '', ''] && 'abc'.matches('b') && matches('abc', '^a')",
        "self.words.all(w, self.text.matches(w) || !self.text.matches(w))",
    ]);

    all_fail(&[
        (
            "self.text.substring(13) == ''",
            "\"object\": index out of range: 13 evaluating rule: self.text.substring(13) == ''",
        ),
        (
            "self.text.matches(self.named)&& self.text.matches('(' + self.other)",
            "failed rule: self.text.matches(self.named)&& self.text.matches('(' + self.other)",
        ),
    ]);
}

#[test]
fn lists_and_sets() {
    all_hold(&[
        "!self.list.isSorted() && self.list.sort() == [1, 2, 3] && self.list.sum() == 6 && [].sum() == 0",
        "self.list.max() == 3 && self.list.min() == 1 && self.words.max() == 'c' && [1.5, 2.5].sum() == 4.0",
        "self.list.indexOf(1) == 1 && self.list.lastIndexOf(9) == -1 && [1, 2, 1].lastIndexOf(1) == 2",
        "self.list.slice(1, 3) == [1, 2] && self.list.reverse() == [2, 1, 3] && [1, 1, 2].distinct() == [1, 2]",
        "[[1], [2, 3]].flatten() == [1, 2, 3] && [dyn(1), dyn([dyn(2), [3]])].flatten(2) == [1, 2, 3]",
        "lists.range(3) == [0, 1, 2]",
        "sets.contains(self.set, ['a']) && sets.equivalent(self.set, ['b', 'a', 'a']) && sets.intersects(self.set, ['b', 'x'])",
        "!sets.contains(self.set, ['x']) && !sets.intersects(self.set, [])",
    ]);

    all_fail(&[("[].max() == 1", "\"object\": max called on empty list evaluating rule: [].max() == 1")]);
}

#[test]
fn times() {
    all_hold(&[
        "self.time == timestamp('2011-08-18T18:03:37.01Z') && self.time.getHours() == 18 && self.time.getHours('01:00') == 19",
        "self.time.getFullYear() == 2011 && self.time.getMonth() == 7 && self.time.getDate() == 18 && self.time.getDayOfMonth() == 17",
        "self.time.getDayOfWeek() == 4 && self.time.getDayOfYear() == 229 && self.time.getMilliseconds() == 10",
        "self.day == timestamp('1997-07-16T00:00:00Z') && type(self.day) == google.protobuf.Timestamp",
        "self.length == duration('1h2m') + duration('3s4ms') && self.length.getHours() == 1 && self.length.getMinutes() == 62",
        "type(self.length) == google.protobuf.Duration && duration('90s') > duration('1m') && string(duration('1.5s')) == '1.5s'",
        "self.time - duration('1h') < self.time && self.time - self.time == duration('0s') && string(self.time) == '2011-08-18T19:03:37.01+01:00'",
        "timestamp(0) == timestamp('1970-01-01T00:00:00Z') && int(timestamp('1970-01-01T00:01:00Z')) == 60",
    ]);
}

#[test]
fn kubernetes_types() {
    all_hold(&[
        "quantity('1Gi').isGreaterThan(quantity('1G')) && quantity('1k').compareTo(quantity('1000')) == 0 && quantity('1k') == quantity('1000')",
        "quantity('1.5').add(quantity('500m')) == quantity('2') && sign(quantity('-1')) == -1 && quantity('5').sub(2).asInteger() == 3 && quantity('-1').sign() == -1",
        "isQuantity('10Mi') && !isQuantity('10 Mi') && !quantity('1500m').isInteger() && quantity('1500m').asApproximateFloat() == 1.5",
        "['1.5k', '10Ti', '9e18', '99999Gi'].all(q, quantity(q).isInteger())",
        "['1.5Gi', '1000m', '1.0', '100Ti', '1e19', '1234567890123456789'].all(q, !quantity(q).isInteger())",
        "timestamp('2026-07-01T23:30:00Z').getHours('Europe/Berlin') == 1",
        r#"'%s %s'.format([['a, b', 'c'], {'a': [1.5]}]) == '["a, b", "c"] {"a":[1.500000]}'"#,
        "ip('10.0.0.1').family() == 4 && ip('::1').isLoopback() && isIP('fe80::1') && !isIP('10.0.0.300') && !isIP('::ffff:1.2.3.4')",
        "ip.isCanonical('::1') && !ip.isCanonical('0:0::1') && string(ip('::1')) == '::1' && ip('10.0.0.1').isGlobalUnicast()",
        "cidr('10.0.0.0/8').containsIP('10.1.1.1') && cidr('10.0.0.0/8').containsIP(ip('10.1.1.1')) && isCIDR('::/0')",
        "cidr('10.0.0.0/8').containsCIDR('10.1.0.0/16') && cidr('10.1.1.1/8').masked() == cidr('10.0.0.0/8') && cidr('10.0.0.0/8').prefixLength() == 8",
        "cidr('10.0.0.0/8').ip() == ip('10.0.0.0') && type(ip('::1')) == net.IP",
        "url('https://example.com:80/a?x=1').getHost() == 'example.com:80' && url('https://example.com:80/').getPort() == '80'",
        "url('https://example.com/a%20b?x=1&x=2').getQuery()['x'] == ['1', '2'] && url('/a').getEscapedPath() == '/a'",
        "isURL('https://example.com') && !isURL('../x') && url('https://[::1]:80/').getHostname() == '::1'",
        "semver('1.2.3').isLessThan(semver('1.10.0')) && isSemver('1.2.3-rc.1') && !isSemver('v1.2') && isSemver('v1.2', true)",
        "semver('v1.2', true).minor() == 2 && semver('1.2.3').compareTo(semver('1.2.3')) == 0 && semver('4.5.6').major() == 4",
        "!format.dns1123Label().validate('my-name').hasValue() && format.dns1123Label().validate('My').value().size() == 1",
        "format.named('uuid').value().validate('123e4567-e89b-12d3-a456-426614174000') == optional.none() && !format.named('x').hasValue()",
        "!format.dns1123LabelPrefix().validate('my-').hasValue() && format.date().validate('x').value() == ['invalid date']",
    ]);

    all_fail(&[
        (
            "ip(self.other).family() == 4",
            "\"object\": IP Address \"other\" parse error during conversion from string: ParseAddr(\"other\"): unable to parse IP evaluating rule: ip(self.other).family() == 4",
        ),
        (
            "quantity('x').sign() == 1",
            "\"object\": quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$' evaluating rule: quantity('x').sign() == 1",
        ),
    ]);
}
