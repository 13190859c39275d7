class Carrier:
    def quote(self, kilos):
        return 20 * kilos + self.handling()

    def handling(self):
        return 50
